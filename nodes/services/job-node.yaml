# A site of several machines on Kubernetes: its node, in a pod of its own. The ranks are a TrainJob (trainjob.yaml) or a
# PyTorchJob (pytorchjob.yaml), and either side may be evicted without the other. For a site "berlin", whose file has
# [job] listen = "tcp://0.0.0.0:5610":
#
#   p2pcodistill node berlin.toml --job-key berlin.job
#   kubectl create secret generic berlin --from-file=berlin.toml --from-file=berlin.key
#   kubectl create secret generic berlin-job --from-file=berlin.job
#   kubectl apply -f volume.yaml -f job-node.yaml -f trainjob.yaml
#
# volume.yaml is the node's. The ranks need a claim "berlin-training" that all of them can write to (ReadWriteMany), for the
# checkpoints from which the script resumes. The images run as root: Kubernetes mounts keys for root alone, and one that others
# can read is refused. If peers should connect to this site, add the Service at the end of site.yaml.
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
      containers:
        - name: node
          image: registry.example/p2pcodistill:0.1.0
          # Ranks that stopped with an evicted node would count as finished.
          command: [p2pcodistill, node, /etc/p2pcodistill/berlin.toml, --run-folder, /data/run,
            --set, job.stops_with_node=false]
          volumeMounts:
            - name: site
              mountPath: /etc/p2pcodistill
            - name: data
              mountPath: /data
      volumes:
        - name: site
          secret:
            secretName: berlin
            defaultMode: 0400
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
