# A site of two machines under `accelerate launch`, for a script with a Trainer (or an Accelerator of its own). Start the node
# as in docs/how-to/jobs.md. Then, on the first machine, and with --machine_rank 1 on the second:
#
#   export P2PCODISTILL_NODE=tcp://head:5610 P2PCODISTILL_JOB_KEY=berlin.job P2PCODISTILL_RUN_FOLDER=/shared/trial
#   accelerate launch --config_file nodes/services/accelerate.yaml --main_process_ip gpu1 --machine_rank 0 examples/trainer.py
#
# Launched again, a trainer resumes from its newest complete checkpoint, so both machines have to see its `output_dir`.
compute_environment: LOCAL_MACHINE
distributed_type: MULTI_GPU
num_machines: 2
num_processes: 16 # on all machines together: one for each GPU
main_process_port: 29500
rdzv_backend: static
same_network: true
mixed_precision: "no" # a trainer decides this by its own arguments
use_cpu: false
