"""The files in deploy/, as far as they can be checked without Docker, Kubernetes or Grafana."""

import json
import os
import re
import shutil
import subprocess
import sys
from http.client import HTTPConnection
from pathlib import Path

import pytest
import yaml
from harness import BINARY, ROOT, Connection, up, wait_for
from ports import HTTP_OFFSET

DEPLOY = ROOT / "deploy"
SECRET = {"password": "password-of-the-test", "join-token": "join-token-of-the-test"}


def run(*command):
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


def test_systemd_accepts_the_unit(tmp_path):
    unit = tmp_path / "keypact.service"
    unit.write_text((DEPLOY / unit.name).read_text().replace("/usr/local/bin/keypact", BINARY))
    assert unit.name not in run("systemd-analyze", "verify", unit)
    assert "\nRestartPreventExitStatus=2 3\n" in unit.read_text()


def test_the_manifests_match_the_kubernetes_schemas():
    validator = Path(sys.executable).with_name("kubernetes-validate")
    assert run(validator, "--strict", DEPLOY / "kubernetes.yaml").count("passed") == 4


def test_every_query_parses_and_names_metrics_that_exist(tmp_path):
    rules = yaml.safe_load((DEPLOY / "alerts.yaml").read_text())
    for panel in json.loads((DEPLOY / "grafana.json").read_text())["panels"]:
        query = panel["targets"][0]["expr"].replace("$__rate_interval", "1m").replace("$instance", ".*")
        rules["groups"][0]["rules"].append({"record": f"panel{panel['id']}", "expr": query})
    (tmp_path / "rules.yaml").write_text(json.dumps(rules))
    run("promtool", "check", "rules", tmp_path / "rules.yaml")
    with up(tmp_path, "--nodes", 1, "--tls") as port:
        authority, url = next(tmp_path.rglob("ca.crt")), f"https://127.0.0.1:{port + HTTP_OFFSET}/metrics"
        metrics = run("curl", "--silent", "--fail", "--noproxy", "*", "--cacert", authority, url)
    named = set(re.findall(r"keypact_\w+", json.dumps(rules)))
    assert len(named) > 10
    assert named - set(re.findall(r"^\w+", metrics, re.MULTILINE)) == set()


def test_a_condition_raises_one_alert_however_many_nodes_and_partitions_report_it(tmp_path):
    labels = {"job": "keypact", "kind": "stuck", "node_id": "2", "keyspace": "orders", "severity": "critical"}
    selector = ",".join(f'{name}="{value}"' for name, value in labels.items())
    series = [f'keypact_health_conditions{{{selector},instance="{n}",partition="{p}"}}' for n in "ab" for p in "01"]
    absent = 'keypact_health_conditions{job="keypact",kind="no_quorum",severity="critical"}'
    summary = "Commands are refused: stuck on node 2 in keyspace orders. `keypact status` names the partitions and says what to do."
    alert = {"exp_labels": labels, "exp_annotations": {"summary": summary}}
    case = {
        "interval": "1m",
        "input_series": [
            {"series": name, "values": "0 0 0" if name == absent else "1 1 1"} for name in [*series, absent]
        ],
        "alert_rule_test": [{"eval_time": "2m", "alertname": "KeypactCommandsRefused", "exp_alerts": [alert]}],
    }
    (tmp_path / "test.yaml").write_text(json.dumps({"rule_files": [str(DEPLOY / "alerts.yaml")], "tests": [case]}))
    run("promtool", "test", "rules", tmp_path / "test.yaml")


class Pod:
    """The StatefulSet's container, in namespaces whose /etc/hosts stands in for the headless Service."""

    def __init__(self, stateful_set, ordinal, network, directory):
        self.name, self.host = f"{stateful_set['metadata']['name']}-{ordinal}", network.add(ordinal + 1)
        self.prefix, self.volume, self.hosts = network.enter(ordinal + 1), directory / self.name, directory / "hosts"
        [self.container] = stateful_set["spec"]["template"]["spec"]["containers"]
        self.ports = {port["name"]: port["containerPort"] for port in self.container["ports"]}
        self.process = None
        with self.hosts.open("a") as hosts:
            print(self.host, f"{self.name}.{stateful_set['spec']['serviceName']}", file=hosts)

    def start(self):
        def value(variable):
            secret = variable.get("valueFrom", {}).get("secretKeyRef")
            return SECRET[secret["key"]] if secret else variable.get("value", self.name)

        self.volume.mkdir(exist_ok=True)
        env = {variable["name"]: value(variable) for variable in self.container["env"]}
        mount = self.container["volumeMounts"][0]["mountPath"]
        args = [re.sub(r"\$\((\w+)\)", lambda name: env[name[1]], arg) for arg in self.container["args"]]
        args = [arg.replace(mount, str(self.volume)) for arg in args]
        self.env = env | {"PATH": os.environ["PATH"]}
        self.process = subprocess.Popen(self.command(args), env=self.env)

    def command(self, args):
        with_hosts = ["unshare", "-m", "sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"', self.hosts]
        return [*self.prefix, *with_hosts, BINARY, *args]

    def pre_stop(self):
        """Starts the hook."""
        program, *args = self.container["lifecycle"]["preStop"]["exec"]["command"]
        assert program == "keypact"
        return subprocess.Popen(self.command(args), env=self.env, stderr=subprocess.PIPE, text=True)

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    def passes(self, probe):
        assert self.process.poll() is None, f"{self.name} exited"
        request = self.container[probe]["httpGet"]
        connection = HTTPConnection(self.host, self.ports[request["port"]], timeout=5)
        connection.request("GET", request["path"])
        return connection.getresponse().status == 200

    def wait_ready(self):
        wait_for(lambda: all(map(self.passes, ["startupProbe", "livenessProbe", "readinessProbe"])), self.name, 60)

    def __call__(self, *args):
        with Connection(self.host, self.ports["client"]) as connection:
            assert connection("AUTH", SECRET["password"]) == "OK"
            return connection(*args)


@pytest.fixture
def pods(network, tmp_path):
    manifests = yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text())
    stateful_set = next(manifest for manifest in manifests if manifest["kind"] == "StatefulSet")
    pods = [Pod(stateful_set, ordinal, network, tmp_path) for ordinal in range(stateful_set["spec"]["replicas"])]
    yield pods
    for pod in pods:
        pod.kill()


def test_pods_form_one_cluster_and_survive_a_lost_volume(pods):
    def is_replicated(pod):
        groups = json.loads(pod("KEYPACT", "STATUS"))["groups"]
        return [member["seat"] for group in groups for member in group["members"]] == ["voter"] * 6

    def settle():
        for pod in pods:
            pod.wait_ready()
        wait_for(lambda: all(map(is_replicated, pods)), "three voters in both groups", 60)

    for pod in reversed(pods):
        pod.start()
    settle()
    wait_for(lambda: pods[0]("SET", "k", "kept") == "OK", "a write")
    for pod, loses_volume in [(pods[1], False), (pods[0], True)]:
        pod.kill()
        if loses_volume:
            shutil.rmtree(pod.volume)
        with pods[2].pre_stop() as hook:
            try:
                assert "waiting" in hook.stderr.readline()
                pod.start()
                assert hook.wait(60) == 0
            finally:
                hook.kill()
        settle()
        assert pod("GET", "k") == b"kept"
