# Three sites in three containers, which train one classifier of digits. Each has only some of the ten classes.
#
#   docker compose -f nodes/compose/compose.yaml up --build
#
# Ctrl-C stops them, and the same command resumes. `down --volumes` deletes their keys, checkpoints and models.
name: p2pcodistill

x-site: &site
  image: p2pcodistill:cpu
  pull_policy: never
  entrypoint: [tini, --, sh, /start.sh]
  command: [--run, digits, --topology, full, --task, images, --set, task.shard_by=label,
    --set, "global_model={}", --set, training.num_steps=300, --set, codistillation.exchange_interval_steps=10]
  stop_grace_period: 5m # time to write a checkpoint
  mem_limit: 4g # a member could fill the node's memory, see docs/explanations/security.md
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

services:
  north:
    <<: *site
    build: {context: ../.., dockerfile: Containerfile, target: cpu}
    environment: {SITE: north, PEERS: south west}
    volumes: ["north:/data", "public:/var/tmp", "./start.sh:/start.sh:ro,z"]
  south:
    <<: *site
    environment: {SITE: south, PEERS: north west}
    volumes: ["south:/data", "public:/var/tmp", "./start.sh:/start.sh:ro,z"]
  west:
    <<: *site
    environment: {SITE: west, PEERS: north south}
    volumes: ["west:/data", "public:/var/tmp", "./start.sh:/start.sh:ro,z"]

volumes:
  north: # a site's secret key and its run folder
  south:
  west:
  public: # the public identities; mounted where the image lets everybody write
