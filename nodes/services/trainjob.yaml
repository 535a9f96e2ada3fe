# The ranks of a site as a TrainJob of Kubeflow Trainer (v2). job-node.yaml has the node, and says how to prepare secrets and
# volumes.
#
#   kubectl apply -f volume.yaml -f job-node.yaml -f trainjob.yaml
#
# The job has a runtime of its own, because a TrainJob cannot set how its pods are restarted. What Kubeflow calls "node" is
# a machine with ranks, not the site's node.
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainingRuntime
metadata:
  name: berlin
  labels:
    trainer.kubeflow.org/framework: torch
spec:
  mlPolicy:
    numNodes: 1 # the TrainJob's counts
    torch: {} # tells torchrun how many pods and ranks there are, and where they meet
  template:
    spec:
      failurePolicy:
        maxRestarts: 100 # if one pod fails, all begin again, and resume from their checkpoint
      replicatedJobs:
        - name: node # Kubeflow expects this name, here and for the container
          template:
            metadata:
              labels:
                trainer.kubeflow.org/trainjob-ancestor-step: trainer
            spec:
              backoffLimit: 0
              template:
                spec:
                  restartPolicy: Never
                  containers:
                    - name: node
                      image: registry.example/training:0.1.0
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
---
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainJob
metadata:
  name: berlin-ranks # not "berlin": Kubeflow would name its pods "berlin-node-...", like that of the site's node
spec:
  runtimeRef:
    kind: TrainingRuntime
    name: berlin
  trainer:
    command: [torchrun, /app/train.py]
    numNodes: 2
    numProcPerNode: 8
    resourcesPerNode:
      limits:
        nvidia.com/gpu: 8
    env:
      - name: P2PCODISTILL_NODE
        value: tcp://berlin-node:5610
      - name: P2PCODISTILL_JOB_KEY
        value: /etc/p2pcodistill/berlin.job
      - name: P2PCODISTILL_RUN_FOLDER
        value: /training/run
