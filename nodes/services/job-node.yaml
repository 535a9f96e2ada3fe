# A site of several machines on Kubernetes: its node, in a pod of its own. The ranks are a TrainJob (trainjob.yaml) or a
# PyTorchJob (pytorchjob.yaml), and either side may be evicted without the other. For a site "berlin", whose file has
# [job] listen = "tcp://0.0.0.0:5610":
#
#   p2pcodistill node berlin.toml --job-key berlin.job
#   kubectl create secret generic berlin --from-file=berlin.toml --from-file=berlin.key
#   kubectl create secret generic berlin-job --from-file=berlin.job
#   kubectl apply -f volume.yaml -f job-node.yaml -f trainjob.yaml
#
# If the run has a lead, add the run's file to the first secret: --from-file=trial.run.toml.
#
# volume.yaml is the node's. The ranks need a claim "berlin-training" that all of them can write to (ReadWriteMany), for the
# checkpoints from which the script resumes. If peers should connect to this site, add the Service at the end of site.yaml.
#
# The node's image is the target `cpu` of the Containerfile; see docs/how-to/deploying.md. The ranks' image is your own. If it
# does not run as root, copy the job key as the init container below copies the site's.
apiVersion: batch/v1
kind: Job
metadata:
  name: berlin-node
spec:
  backoffLimit: 1000
  podFailurePolicy:
    rules:
      - action: FailJob # something needs correcting: `kubectl logs job/berlin-node` says what
        onExitCodes:
          operator: In
          values: [2]
  template:
    metadata:
      labels:
        site: berlin
    spec:
      restartPolicy: Never
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001 # the image's group: it may then read the secret, and write to the volume
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      initContainers:
        - name: key # Kubernetes lets the group read a secret, but the node refuses a key that others can read
          image: registry.example/p2pcodistill:cpu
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
          image: registry.example/p2pcodistill:cpu
          securityContext: *unprivileged
          # Ranks that stopped with an evicted node would count as finished.
          args: [node, /etc/p2pcodistill/berlin.toml, --identity, /key/berlin.key, --run-folder, /data/run,
            --set, job.stops_with_node=false]
          volumeMounts:
            - name: site
              mountPath: /etc/p2pcodistill
            - name: key
              mountPath: /key
            - name: data
              mountPath: /data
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
---
apiVersion: v1
kind: Service
metadata:
  name: berlin-node
spec:
  selector:
    site: berlin
  ports:
    - port: 5610
