# A site on Kubernetes: a job that resumes from its last checkpoint, on whichever machine it is restarted, until its training
# has finished. For a site "berlin":
#
#   kubectl create secret generic berlin --from-file=berlin.toml --from-file=berlin.key
#   kubectl apply -f volume.yaml -f site.yaml
#
# If the run has a lead, add the run's file to the secret: --from-file=trial.run.toml.
#
# If its machine is lost for good, release the pod with `kubectl delete pod --force`, so that another one can start.
#
# To stop it, run `kubectl delete job berlin`. To change this file, do the same and then apply it again. Never delete
# volume.yaml before the run is over: it holds the checkpoints.
#
# The image is the target `cuda` of the Containerfile; see docs/how-to/deploying.md. In berlin.toml, paths of data and scripts
# are those in the container, such as /data/text (but not /data, where the run folder is).
apiVersion: batch/v1
kind: Job
metadata:
  name: berlin
spec:
  backoffLimit: 1000
  podFailurePolicy:
    rules:
      - action: FailJob # something needs correcting: `kubectl logs job/berlin` says what
        onExitCodes:
          operator: In
          values: [2]
      - action: Ignore # the pod was evicted, or its machine went down
        onPodConditions:
          - type: DisruptionTarget
            status: "True"
  template:
    metadata:
      labels:
        site: berlin
      annotations: # for a Prometheus that finds pods by them
        prometheus.io/scrape: "true"
        prometheus.io/port: "9464"
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 300 # time to write a checkpoint
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001 # the image's group: it may then read the secret, and write to the volume
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      initContainers:
        - name: key # Kubernetes lets the group read a secret, but the node refuses a key that others can read
          image: registry.example/p2pcodistill:cuda
          command: [install, -m, "600", /etc/p2pcodistill/berlin.key, /key/berlin.key]
          securityContext: &unprivileged
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: site
              mountPath: /etc/p2pcodistill
            - name: key
              mountPath: /key
      containers:
        - name: node
          image: registry.example/p2pcodistill:cuda
          securityContext: *unprivileged
          args: [node, /etc/p2pcodistill/berlin.toml, --identity, /key/berlin.key, --run-folder, /data/run,
            --set, metrics_port=9464, --set, metrics_host=0.0.0.0]
          ports:
            - name: sites
              containerPort: 5600
            - name: metrics
              containerPort: 9464
          readinessProbe: # the service below sends peers here while this succeeds
            httpGet:
              path: /ready
              port: metrics
          resources:
            limits: # a member could fill the node's memory, see docs/explanations/security.md
              nvidia.com/gpu: 8
              memory: 256Gi
          volumeMounts:
            - name: site
              mountPath: /etc/p2pcodistill
            - name: key
              mountPath: /key
            - name: data
              mountPath: /data
            - name: shared-memory
              mountPath: /dev/shm
      volumes:
        - name: site
          secret:
            secretName: berlin
            defaultMode: 0440
        - name: key
          emptyDir:
            medium: Memory
        - name: data
          persistentVolumeClaim:
            claimName: berlin
        - name: shared-memory # nccl needs more than the default of 64 MiB
          emptyDir:
            medium: Memory
---
# Only needed if peers should connect to this site. Without it, leave out the site's `address` at its peers: it dials them.
apiVersion: v1
kind: Service
metadata:
  name: berlin
spec:
  type: LoadBalancer
  selector:
    site: berlin
  ports:
    - port: 5600
