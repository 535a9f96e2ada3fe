"""The files for Compose and Kubernetes start sites that fit together, from images that the Containerfile builds."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from helpers.patience import GENEROUS_S

from p2pcodistill.assembly.plan import SitePlan
from p2pcodistill.cli import commands
from p2pcodistill.cli.node import _node_config
from p2pcodistill.core.config.site import JOB_KEY_VARIABLE, NODE_VARIABLE, RUN_FOLDER_VARIABLE

ROOT = Path(__file__).parents[1]
STAGES = dict(
    re.findall(r"^FROM \S+ AS (\w+)\n(.*?)(?=^FROM|\Z)", (ROOT / "Containerfile").read_text(), re.M | re.S)
)


@pytest.mark.parametrize("target", ["relay", "cpu", "cuda"])
def test_no_image_runs_as_root(target):
    assert re.findall(r"^USER (.*)", STAGES[target], re.M)[-1] == "10001:10001"


def test_the_sites_of_the_compose_file_get_each_others_keys_and_mean_the_same_run(tmp_path, monkeypatch):
    """Their script runs as it is, with the real `keygen`; `node` only notes its arguments."""
    (command := tmp_path / "p2pcodistill").write_text(
        f'#!/bin/sh\n[ "$1" = node ] || exec {shlex.quote(sys.executable)} -m p2pcodistill "$@"\n'
        'printf "%s\\n" "$@" > arguments\n'
    )
    command.chmod(0o700)
    services = yaml.safe_load((ROOT / "nodes/compose/compose.yaml").read_text())["services"]
    common = os.environ | {"PATH": f"{tmp_path}:{os.environ['PATH']}", "PUBLIC_FOLDER": str(tmp_path)}
    started = []
    for name, service in services.items():
        (folder := tmp_path / f"{name}-volume").mkdir()
        script = ["sh", ROOT / "nodes/compose/start.sh", *service["command"]]
        started.append(subprocess.Popen(script, cwd=folder, env=common | service["environment"]))
    try:
        assert [process.wait(GENEROUS_S) for process in started] == [0, 0, 0]
    finally:
        for process in started:
            process.kill()
            process.wait()

    plans = {}
    for name in services:
        monkeypatch.chdir(tmp_path / f"{name}-volume")
        config, folder = _node_config(
            commands._parser().parse_args(Path("arguments").read_text().splitlines())
        )
        assert config.global_model is not None
        plans[name] = SitePlan(config, base_folder=folder)
    for name, plan in plans.items():
        assert plan.keys == {member: of.identity.public for member, of in plans.items()}
        addresses = {peer: endpoint.address for peer, endpoint in plan.endpoints.items()}
        assert addresses == {peer: f"tcp://{peer}:5600" for peer in services if peer != name}
    assert sorted(plan.task.shards for plan in plans.values()) == [(0,), (1,), (2,)]


@pytest.mark.parametrize("file", ["site.yaml", "job-node.yaml"])
def test_a_pod_finds_its_key_where_its_init_container_has_put_it(file):
    pod = next(yaml.safe_load_all((ROOT / "nodes/services" / file).read_text()))["spec"]["template"]["spec"]
    (copier,), (node,) = pod["initContainers"], pod["containers"]
    options = commands._parser().parse_args(node["args"])
    assert options.identity == copier["command"][-1]
    for container in (copier, node):
        mounts = {mount["mountPath"]: mount["name"] for mount in container["volumeMounts"]}
        assert (
            mounts[str(Path(options.identity).parent)] == "key" and mounts[str(options.file.parent)] == "site"
        )
        assert {*mounts.values()} <= {volume["name"] for volume in pod["volumes"]}
        assert (
            f"USER 10001:{pod['securityContext']['fsGroup']}" in STAGES[container["image"].rpartition(":")[2]]
        )


def ranks_of(file):
    """(pod, environment) of a Kubeflow job. A TrainJob has its pod from the runtime that it names."""
    *runtimes, job = yaml.safe_load_all((ROOT / "nodes/services" / file).read_text())
    if job["kind"] == "PyTorchJob":
        pod = job["spec"]["pytorchReplicaSpecs"]["Worker"]["template"]["spec"]
        return pod, pod["containers"][0]["env"]
    (runtime,) = runtimes
    assert job["spec"]["runtimeRef"] == {"kind": runtime["kind"], "name": runtime["metadata"]["name"]}
    (replicated,) = runtime["spec"]["template"]["spec"]["replicatedJobs"]
    return replicated["template"]["spec"]["template"]["spec"], job["spec"]["trainer"]["env"]


@pytest.mark.parametrize("file", ["trainjob.yaml", "pytorchjob.yaml"])
def test_the_ranks_of_a_kubeflow_job_find_their_node_their_key_and_a_lasting_folder(file):
    pod, variables = ranks_of(file)
    given = {variable["name"]: variable["value"] for variable in variables}
    assert given.keys() == {NODE_VARIABLE, JOB_KEY_VARIABLE, RUN_FOLDER_VARIABLE}
    node, service = yaml.safe_load_all((ROOT / "nodes/services/job-node.yaml").read_text())
    assert service["spec"]["selector"] == node["spec"]["template"]["metadata"]["labels"]
    assert (
        given[NODE_VARIABLE] == f"tcp://{service['metadata']['name']}:{service['spec']['ports'][0]['port']}"
    )
    volumes = {volume["name"]: volume for volume in pod["volumes"]}
    mounted = {mount["mountPath"]: volumes[mount["name"]] for mount in pod["containers"][0]["volumeMounts"]}
    key = Path(given[JOB_KEY_VARIABLE])
    secret = mounted[str(key.parent)]["secret"]
    assert not secret["defaultMode"] & 0o077
    made = f"kubectl create secret generic {secret['secretName']} --from-file={key.name}"
    assert made in (ROOT / "nodes/services/job-node.yaml").read_text()
    assert "persistentVolumeClaim" in mounted[given[RUN_FOLDER_VARIABLE].rpartition("/")[0]]
