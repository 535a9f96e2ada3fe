# The ranks of a site as a PyTorchJob, for clusters with Kubeflow's legacy training operator (v1). For Kubeflow Trainer (v2),
# take trainjob.yaml. job-node.yaml has the node, and says how to prepare secrets and volumes.
#
#   kubectl apply -f volume.yaml -f job-node.yaml -f pytorchjob.yaml
apiVersion: kubeflow.org/v1
kind: PyTorchJob
metadata:
  name: berlin
spec:
  nprocPerNode: "8" # the operator tells torchrun this, and where the pods meet
  runPolicy:
    backoffLimit: 100
  pytorchReplicaSpecs:
    Master:
      replicas: 1
      restartPolicy: OnFailure
      template: &ranks
        spec:
          containers:
            - name: pytorch
              image: registry.example/training:0.1.0
              command: [torchrun, /app/train.py]
              env:
                - name: P2PCODISTILL_NODE
                  value: tcp://berlin-node:5610
                - name: P2PCODISTILL_JOB_KEY
                  value: /etc/p2pcodistill/berlin.job
                - name: P2PCODISTILL_RUN_FOLDER
                  value: /training/run
              resources:
                limits:
                  nvidia.com/gpu: 8
              volumeMounts:
                - name: key
                  mountPath: /etc/p2pcodistill
                - name: training
                  mountPath: /training
                - name: shared-memory
                  mountPath: /dev/shm
          volumes:
            - name: key
              secret:
                secretName: berlin-job
                defaultMode: 0400
            - name: training
              persistentVolumeClaim:
                claimName: berlin-training
            - name: shared-memory # nccl needs more than the default of 64 MiB
              emptyDir:
                medium: Memory
    Worker:
      replicas: 1
      restartPolicy: OnFailure
      template: *ranks
