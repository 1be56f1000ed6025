"""The Helm chart and the manifest that is generated from it. No test has a kubelet: pods run as plain processes."""

import json
import os
import shlex
import shutil
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
import redis
from chart import CHART, EVERYTHING, SECRET, Pod, find, helm, render, render_application
from control_plane import control_plane
from feeds import follower_readers
from harness import ROOT, wait_for

pytestmark = pytest.mark.long

MANIFEST = ROOT / "deploy/kubernetes.yaml"
HEADER = """\
# A three-node cluster. It needs the image of deploy/Dockerfile and the Secret `keypact`; see docs/operate/deploying.md.
# Generated from deploy/helm/keypact by `UPDATE=1 cargo xtask e2e -- -m long -k generated`.
"""
ZONE = "topology.kubernetes.io/zone"


def test_the_manifest_is_generated_from_the_chart():
    lines = render("keypact", {"clusterDomain": ""}).splitlines(keepends=True)
    generated = HEADER + "".join(line for line in lines[1:] if line.strip() and not line.startswith("# Source:"))
    if os.environ.get("UPDATE") == "1":
        MANIFEST.write_text(generated)
    assert MANIFEST.read_text() == generated


def test_the_chart_passes_lint_and_matches_the_kubernetes_schemas(tmp_path):
    for values in (None, EVERYTHING):
        done = helm("lint", "--strict", CHART, values=values)
        assert done.returncode == 0, done.stdout + done.stderr
    (tmp_path / "all.yaml").write_text(render("store", EVERYTHING))
    command = [Path(sys.executable).with_name("kubernetes-validate"), "--strict", MANIFEST, tmp_path / "all.yaml"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert (done.returncode, (done.stdout + done.stderr).count("passed")) == (0, 4 + 8), done.stdout + done.stderr


def test_regions_come_from_the_machines_and_are_the_only_strict_spread():
    manifests = render("store", {"regions": {"enabled": True}, "zones": {"enabled": True}})
    pod, label = find(manifests, "StatefulSet", "store")["spec"]["template"]["spec"], "topology.kubernetes.io/region"
    spreads = pod["topologySpreadConstraints"]
    assert [spread["topologyKey"] for spread in spreads if spread["whenUnsatisfiable"] == "DoNotSchedule"] == [label]
    source = {"fieldRef": {"fieldPath": f"metadata.labels['{label}']"}}
    assert {"name": "KEYPACT_REGION", "valueFrom": source} in pod["containers"][0]["env"]


@pytest.mark.parametrize(
    ("values", "error"),
    [
        ({"size": 0}, "size"),
        ({"replicas": 5}, "replicas"),
        ({"maxmemory": "1 lot"}, "maxmemory"),
        ({"maxmemory": "2gb"}, "at least 3328Mi"),
        ({"cores": 4}, "at least 2560Mi"),
        ({"settings": {"cores": 2}}, "instead of settings.cores"),
        ({"settings": {"password": "x"}}, "password"),
        ({"standby": {"enabled": True}}, "needs standby.target"),
        ({"backup": {"target": "/backups"}}, "target"),
        ({"tls": {"clientAuth": True}}, "needs tls.enabled"),
        ({"sentinel": {"names": ["a,b"]}}, "names"),
        ({"sentinel": {"passwordKey": "discovery"}}, "needs sentinel.enabled"),
        ({"zones": {"names": ["a"]}}, "needs zones.enabled"),
        ({"regions": {"enabled": True}, "settings": {"region": "eu"}}, "conflicts with regions.enabled"),
        ({"settings": {"region": "shop", "edge": True}}, "without a voter"),
        ({"settings": {"gateway": True}}, "gateway"),
    ],
)
def test_bad_values_are_refused(values, error):
    done = helm("template", "store", CHART, values=values)
    assert done.returncode != 0 and error in done.stderr, done.stderr


@pytest.fixture
def start_pods(network, tmp_path):
    pods = []

    def start(manifests, name, domain=""):
        """Starts the pods that do not exist yet, and returns all."""
        stateful_set, running = find(manifests, "StatefulSet", name), len(pods)
        ordinals = range(running, stateful_set["spec"]["replicas"])
        pods.extend(Pod(stateful_set, n, network, tmp_path, domain) for n in ordinals)
        for pod in reversed(pods[running:]):
            pod.start()
        for pod in pods:
            pod.wait_ready()
        return pods

    yield start
    for pod in pods:
        pod.kill()


def test_pods_form_one_cluster_and_survive_a_lost_volume_without_the_default_user(start_pods):
    def ask(pod, *command):
        return pod(*command, user="admin", password="of-the-admin")

    def is_replicated(pod):
        groups = json.loads(ask(pod, "KEYPACT", "STATUS"))["groups"]
        return [member["seat"] for group in groups for member in group["members"]] == ["voter"] * 6

    def settle():
        for pod in pods:
            pod.wait_ready()
        wait_for(lambda: all(map(is_replicated, pods)), "three voters in both groups", 60)

    pods = start_pods(MANIFEST.read_text(), "keypact")
    admin = ("ACL", "SETUSER", "admin", "on", ">of-the-admin", "~*", "+@all")
    wait_for(lambda: pods[0](*admin) == b"OK", "a new user")
    settle()
    wait_for(lambda: ask(pods[0], "ACL", "SETUSER", "default", "off") == b"OK", "a change of the default user")
    wait_for(lambda: b"user default off" in b"".join(ask(pods[2], "ACL", "LIST")), "the change at the hook's pod")
    wait_for(lambda: ask(pods[0], "SET", "k", "kept") == b"OK", "a write")
    for pod, loses_volume in [(pods[1], False), (pods[0], True)]:
        pod.kill()
        if loses_volume:
            shutil.rmtree(pod.volumes["data"])
        with pods[2].pre_stop() as hook:
            try:
                assert "waiting" in hook.stderr.readline()
                pod.start()
                assert hook.wait(60) == 0
            finally:
                hook.kill()
        settle()
        assert ask(pod, "GET", "k") == b"kept"


def assert_may_stop(pod):
    with pod.pre_stop() as hook:
        try:
            assert hook.wait(60) == 0, hook.stderr.read()
        finally:
            hook.kill()


def test_one_pod_is_a_cluster_that_can_grow(start_pods):
    [first] = start_pods(render("one", {"size": 1, "clusterDomain": ""}), "one")
    assert first("INCR", "n") == 1
    assert_may_stop(first)
    pods = start_pods(render("one", {"size": 3, "clusterDomain": ""}), "one")
    assert [pod("INCR", "n") for pod in pods] == [2, 3, 4]


def test_pods_with_two_cores_form_a_cluster_of_six_nodes(start_pods):
    pods = start_pods(render("wide", {"cores": 2, "clusterDomain": ""}), "wide")
    assert [pod("INCR", "n") for pod in pods] == [1, 2, 3]
    wait_for(lambda: len(json.loads(pods[0]("KEYPACT", "STATUS"))["cores"]) == 6, "all cores")
    assert_may_stop(pods[0])


def test_an_application_reaches_the_cluster_through_its_sidecar(start_pods, network, tmp_path):
    manifests = render_application(tmp_path / "chart", "one", {"size": 1, "clusterDomain": ""})
    [node] = start_pods(manifests, "one")
    sidecar = Pod(find(manifests, "Deployment", "shop"), 1, network, tmp_path)
    try:
        for count in (1, 2):
            sidecar.start()
            wait_for(lambda: sidecar.passes("startupProbe"), "the sidecar", 60)
            login = ["redis-cli", "-p", "7001", "--no-auth-warning", "-a", SECRET["password"]]
            run_in(sidecar, [*login, "-e", "INCR", "n"])
            assert node("GET", "n") == str(count).encode()
            sidecar.kill()
            shutil.rmtree(sidecar.volumes["keypact-gateway"])
    finally:
        sidecar.kill()


def test_a_sidecar_for_another_release_installs_nothing_else(tmp_path):
    gateway = {"only": True, "release": "store", "port": 6379, "settings": {"standalone": False}}
    manifests = render_application(tmp_path / "chart", "shop", EVERYTHING | {"gateway": gateway})
    (tmp_path / "all.yaml").write_text(manifests)
    command = [Path(sys.executable).with_name("kubernetes-validate"), "--strict", tmp_path / "all.yaml"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert (done.returncode, (done.stdout + done.stderr).count("passed")) == (0, 1), done.stdout + done.stderr
    pod = find(manifests, "Deployment", "shop")["spec"]["template"]["spec"]
    [sidecar] = pod["initContainers"]
    assert pod["volumes"][1]["secret"]["secretName"] == "store-tls"
    script = sidecar["command"][2].replace("exec keypact", "echo")
    env = os.environ | {"POD_IP": "10.1.2.3"}
    done = subprocess.run(["sh", "-c", script, "sh", *sidecar["args"]], env=env, capture_output=True, text=True)
    flags = done.stdout.split()
    assert {"--advertise=10-1-2-3.shop.pod.cluster.local:6379", "--standalone=false"} <= set(flags)
    assert any(flag.startswith("--join=store-0.store-peers.shop.svc.cluster.local:7001,") for flag in flags)


def run_in(pod, command, given=b""):
    """As `kubectl exec -i` does."""
    with pod.execute(command, stdin=subprocess.PIPE) as process:
        try:
            process.communicate(given, timeout=60)
        finally:
            process.kill()
    assert process.returncode == 0, command


def test_an_import_and_the_command_of_the_notes_run_in_a_pod(start_pods):
    values = {"size": 1, "clusterDomain": ""}
    [pod] = start_pods(render("one", values), "one")
    run_in(pod, ["keypact", "import", "-"], b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$8\r\nimported\r\n")
    assert pod("GET", "k") == b"imported"
    assert pod("ACL", "SETUSER", "default", "off") == b"OK"
    done = helm("install", "one", CHART, "--dry-run=client", values=values)
    assert done.returncode == 0, done.stderr
    [status] = [line for line in done.stdout.splitlines() if line.startswith("Status:")]
    run_in(pod, shlex.split(status.partition(" -- ")[2]))


def test_the_pods_of_a_backup_and_a_standby_catch_up_before_they_stop(start_pods, network, tmp_path):
    [target] = start_pods(render("far", {"size": 1, "clusterDomain": ""}), "far")
    standby = {"enabled": True, "target": f"redis://:{SECRET['password']}@{target.address}:7001"}
    manifests = render("near", {"size": 1, "clusterDomain": "", "backup": {"enabled": True}, "standby": standby})
    workloads = [("StatefulSet", "near"), ("Deployment", "near-backup"), ("Deployment", "near-standby")]
    pods = [Pod(find(manifests, *workload), n, network, tmp_path) for n, workload in enumerate(workloads, 1)]
    source, *followers = pods
    # The first pod has the number 0 in Kubernetes, and here the standby has that address.
    with source.hosts.open("a") as hosts:
        print(source.host, "near-0.near-peers", file=hosts)
    try:
        source.start()
        source.wait_ready()
        for count, follower in enumerate(followers, 1):
            follower.start()
            wait_for(lambda count=count: len(follower_readers(source)) == count, follower.name, 60)
        assert source("SET", "k", "last", "EX", 1000) == b"OK"
        for follower in followers:
            follower.process.terminate()
            assert follower.process.wait(60) == 0
        assert target("GET", "k") == b"last" and target("TTL", "k") > 10**9
        with followers[0].execute(["keypact", "changes", "/backup/live"], stdout=subprocess.PIPE) as listing:
            assert b"last" in listing.communicate(timeout=60)[0]
    finally:
        for pod in pods:
            pod.kill()


def test_pods_with_tls_zones_and_sentinel(start_pods, tmp_path):
    domain, secret = ".shop.svc.cluster.local", tmp_path / "secret"
    secret.mkdir()
    new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc"
    names = f"-addext subjectAltName=DNS:*.store-peers{domain} -addext basicConstraints=CA:FALSE"
    for command in [
        f"{new} -subj /CN=ca -addext keyUsage=keyCertSign -keyout ca.key -out ca.crt",
        f"{new} -subj /CN=store {names} -CA ca.crt -CAkey ca.key -keyout tls.key -out tls.crt",
    ]:
        subprocess.run(command.split(), cwd=secret, check=True, capture_output=True)
    manifests = render("store", EVERYTHING)
    pods = start_pods(manifests, "store", domain)
    wait_for(lambda: len(json.loads(pods[4]("KEYPACT", "STATUS"))["nodes"]) == 5, "five members")
    for pod, zone in zip(pods, "abcab", strict=True):
        names = ["client-query-buffer-limit", "keypact-zone", "maxmemory", "maxmemory-policy", "timeout"]
        expected = f"200000000 {zone} 100000000 allkeys-lru 300"
        assert pod("CONFIG", "GET", *names)[1::2] == expected.encode().split()
    [port] = find(manifests, "Service", "store-sentinel")["spec"]["ports"]
    question = ("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "cache")

    def ask(pod, *question):
        return pod(*question, port=port["targetPort"], password=SECRET["discovery"])

    def master_at(asked):
        address = ask(asked, *question)
        return next((pod for pod in pods if address == [pod.address.encode(), b"%d" % pod.ports["client"]]), None)

    master = wait_for(lambda: master_at(pods[3]), "a master")
    assert master("INCR", "n") == 1
    with pytest.raises(redis.AuthenticationError):
        pods[3](*question, port="sentinel", password=None)

    def other_sentinels():
        entries = [
            dict(zip(entry[::2], entry[1::2], strict=True)) for entry in ask(pods[0], "SENTINEL", "SENTINELS", "jobs")
        ]
        return {(entry[b"ip"].decode(), int(entry[b"port"])) for entry in entries}

    wait_for(lambda: other_sentinels() == {(pod.address, port["port"]) for pod in pods[1:]}, "the other Sentinels")
    assert_may_stop(master)
    master.process.terminate()
    assert master.process.wait(60) == 0
    survivor = next(pod for pod in pods if pod is not master)
    successor = wait_for(lambda: (named := master_at(survivor)) is not master and named, "another master")
    assert successor("INCR", "n") == 2


def add_machine(api, name, zone):
    labels = {"kubernetes.io/hostname": name, ZONE: zone, "pool": "stores"}
    status = {"capacity": {"cpu": "8", "memory": "8Gi", "pods": "10"}}
    api("POST", "/api/v1/nodes", {"metadata": {"name": name, "labels": labels}, "status": status})
    api("PATCH", f"/api/v1/nodes/{name}", {"spec": {"taints": None}})


def add_volume(api, name, storage_class):
    spec = {"capacity": {"storage": "10Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/unused"}}
    api("POST", "/api/v1/persistentvolumes", {"metadata": {"name": name}, "spec": spec | storage_class})


def test_kubernetes_admits_and_schedules_the_pods(tmp_path):
    def scheduled(release, count):
        def pods():
            items = api("GET", f"/api/v1/namespaces/shop/pods?labelSelector=app.kubernetes.io/name={release}")["items"]
            return items if sum("nodeName" in pod["spec"] for pod in items) == count else None

        return wait_for(pods, f"{count} scheduled pods of {release}", 120)

    def apply(*args, values):
        done = helm(*args, CHART, "--namespace", "shop", values=values, config=api.config)
        assert done.returncode == 0 and "warning" not in done.stderr.lower(), done.stderr

    with control_plane(tmp_path) as api:
        labels = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")}
        api("POST", "/api/v1/namespaces", {"metadata": {"name": "shop", "labels": labels}})
        for n, zone in enumerate("aaabbcd"):
            add_machine(api, f"machine-{n}", zone)
        for n in range(9):
            add_volume(api, f"volume-{n}", {"storageClassName": "fast"} if n < 6 else {})
        apply("install", "keypact", values={"clusterDomain": ""})
        assert len({pod["spec"]["nodeName"] for pod in scheduled("keypact", 3)}) == 3
        apply("install", "store", values=EVERYTHING)
        zones = Counter(pod["metadata"]["labels"][ZONE] for pod in scheduled("store", 5))
        assert set(zones) == set("abc") and sorted(zones.values()) == [1, 2, 2]
        apply("upgrade", "store", values=EVERYTHING | {"size": 6})
        pods = scheduled("store", 6)
        assert Counter(pod["metadata"]["labels"][ZONE] for pod in pods) == dict.fromkeys("abc", 2)
        stateful_set = api("GET", "/apis/apps/v1/namespaces/shop/statefulsets/store")["status"]
        assert stateful_set["currentRevision"] == stateful_set["updateRevision"], "growing restarts no pod"
