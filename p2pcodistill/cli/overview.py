"""The text of `p2pcodistill --help`: the commands that most users need first, and then the others by audience."""

COMMAND_GROUPS = {
    "start here": {
        "examples": "list the example scripts and configuration files, or copy one",
        "simulate": "run your script at several simulated sites on this machine",
        "keygen": "create the key pair that identifies a site",
        "node": "run one site: launch its ranks and connect to its peers",
        "status": "show the progress and health of a site",
    },
    "for researchers and ML engineers": {
        "report": "write the HTML report of a run, or compare several runs",
        "topology": "estimate the mixing speed, traffic and memory of a topology",
        "gpu-check": "test this machine's GPUs, and measure the overhead on them",
        "checkpoints": "list, export or delete checkpoints of the global model",
        "frame": "inspect a compressed checkpoint, or convert it to safetensors",
    },
    "for users of the built-in tasks, which need no script": {
        "compare": "compare local, federated and pooled training on one table",
        "evaluate": "compute a trained model's metrics on labelled data",
        "predict": "write a trained model's predictions for new data",
        "own-model": "train a personalised model from the global model",
        "vocabulary": "train a subword vocabulary for the built-in language model",
        "job": "run a built-in task on several machines, under torchrun",
    },
    "for the lead of a consortium, the site that signs its settings and member list": {
        "new": "create a run and the invitation for the other sites",
        "admit": "add sites to the member list",
        "revoke": "remove sites from the member list",
        "invite": "sign the invitation (the run file) again after editing it",
        "continue": "start the next stage of a run, or roll back to a checkpoint",
        "submit": "queue, repeat or cancel the runs of a study",
        "hand-over": "transfer the lead's role to another key or member",
    },
    "for the other members of a consortium, and for data protection officers": {
        "accept": "accept the invitation to a run",
        "members": "show the member list, or pin it to ignore new members",
        "privacy": "create a differential privacy ledger, and print the guarantee",
    },
}
"""The summary of each command, under its heading. A test checks that none is missing, also of the features' commands."""

_INTRODUCTION = """\
Peer-to-peer federated learning for PyTorch, without a server. Each site trains
on its own data and sends signed, compressed checkpoints directly to its peers.
Sites can distil from each other's models (codistillation, the default), average
their weights (--average), or train one model together (--global-model)."""

EPILOG = """\
a first try, on this machine:
  p2pcodistill examples minimal.py
  p2pcodistill simulate examples/minimal.py
  p2pcodistill simulate pair      # a built-in scenario with two sites

a real site, whose peer has sent the IDENTITY that its keygen printed:
  p2pcodistill keygen berlin
  p2pcodistill node --name berlin --listen tcp://0.0.0.0:5600 --ranks gpu \\
      --script train.py --peers 'lima=tcp://lima.example:5600#IDENTITY'
  p2pcodistill status runs/run-berlin

Run 'p2pcodistill COMMAND --help' for the options of a command.
"""


def description() -> str:
    """The introduction and the groups of commands."""
    width = max(len(name) for group in COMMAND_GROUPS.values() for name in group)
    groups = (
        "\n".join([f"{title}:", *(f"  {name:{width}}  {summary}" for name, summary in group.items())])
        for title, group in COMMAND_GROUPS.items()
    )
    return "\n\n".join([_INTRODUCTION, *groups])
