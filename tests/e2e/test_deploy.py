"""The files in deploy/ for systemd, Prometheus and Grafana, and the workflows. Kubernetes has test_kubernetes.py."""

import json
import re
import subprocess

import yaml
from harness import BINARY, ROOT, up, wait_for
from ports import HTTP_OFFSET

DEPLOY = ROOT / "deploy"
# Debian requires these packages, so the release workflow need not install them.
IN_EVERY_IMAGE = set(
    "bash coreutils dash dpkg findutils grep gzip hostname libc-bin mount passwd sed tar util-linux".split()
)


def run(*command):
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


def debian_packages(programs):
    """The packages that have installed these programs here. Other words are ignored."""
    paths = [f"{folder}/{name}" for name in programs for folder in ("/bin", "/sbin", "/usr/bin", "/usr/sbin")]
    found = subprocess.run(["dpkg-query", "--search", *paths], capture_output=True, text=True, timeout=120).stdout
    return set(re.findall(r"^([\w.+-]+): /", found, re.MULTILINE))


def check_alerts(directory, case):
    (directory / "test.yaml").write_text(json.dumps({"rule_files": [str(DEPLOY / "alerts.yaml")], "tests": [case]}))
    run("promtool", "test", "rules", directory / "test.yaml")


def test_systemd_accepts_the_units(tmp_path):
    units = [tmp_path / name for name in ("keypact.service", "keypact-backup.service", "keypact-standby.service")]
    for unit in units:
        unit.write_text((DEPLOY / unit.name).read_text().replace("/usr/local/bin/keypact", BINARY))
    assert "keypact" not in run("systemd-analyze", "verify", *units)
    assert "\nRestartPreventExitStatus=2 3\n" in units[0].read_text()


def test_actionlint_accepts_the_workflows():
    workflows = list((ROOT / ".github/workflows").glob("*.yml"))
    assert workflows
    run("actionlint", *workflows)


def programs_of_the_package_tests():
    """What test_packages.py and its helpers start, and the commands of the pages that it types."""
    tests = ROOT / "tests/e2e"
    modules = ["test_packages.py", "hosts.py", "private_root.py", "network.py"]
    code = "".join((tests / name).read_text() for name in modules)
    started = re.findall(r'(?:run\(|which\(|= \[|\*prefix, )"([\w-]+)[ "]', code)
    pages = "".join((ROOT / page).read_text() for page in re.findall(r'ROOT / "(docs/\S+\.md)"', code))
    blocks = "".join(re.findall(r"```.*?```", pages, re.DOTALL))
    typed = re.findall(r"(?:^ *|\$ |\| |&& |\$\(|\) )([\w-]+) ", blocks, re.MULTILINE)
    return {*started, *typed} - {stand_in.name for stand_in in (tests / "host_commands").iterdir()}


def test_the_release_workflow_installs_what_the_packages_and_their_tests_need():
    steps = yaml.safe_load((ROOT / ".github/workflows/release.yml").read_text())["jobs"]["build"]["steps"]
    script = "".join(step.get("run", "") for step in steps).replace("\\\n", " ")
    installed = {word for line in re.findall(r"apt-get install (.*)", script) for word in line.split()}
    needed = debian_packages(programs_of_the_package_tests())
    assert {"prometheus", "redis-tools", "iproute2"} <= needed
    tools = (ROOT / "crates/xtask/src/dist/mod.rs").read_text().partition("const TOOLS")[2].partition("];")[0]
    needed |= set(re.findall(r', "(.+)"\)', tools))
    assert needed - installed - IN_EVERY_IMAGE == set()


def test_every_query_parses_and_names_metrics_that_exist(tmp_path):
    rules = yaml.safe_load((DEPLOY / "alerts.yaml").read_text())
    panels = json.loads((DEPLOY / "grafana.json").read_text())["panels"]
    assert len({panel["id"] for panel in panels}) == len(panels)
    for panel in panels:
        query = panel["targets"][0]["expr"].replace("$__rate_interval", "1m").replace("$instance", ".*")
        rules["groups"][0]["rules"].append({"record": f"panel{panel['id']}", "expr": query})
    (tmp_path / "rules.yaml").write_text(json.dumps(rules))
    run("promtool", "check", "rules", tmp_path / "rules.yaml")
    with up(tmp_path, "--nodes", 1, "--tls", "--feed", "1mb") as port:
        authority, url = next(tmp_path.rglob("ca.crt")), f"https://127.0.0.1:{port + HTTP_OFFSET}/metrics"
        run(BINARY, *f"feed default --reader audit --until-caught-up --port {port} --cacert".split(), authority)
        run(BINARY, *f"keyspace create archive --storage disk --port {port} --cacert".split(), authority)
        scrape = ("curl", "--silent", "--fail", "--noproxy", "*", "--cacert", authority, url)
        wait_for(lambda: "\nkeypact_feed_reader_lag_bytes" in run(*scrape), "the reader's lag")
        wait_for(lambda: "\nkeypact_storage_hits_total" in run(*scrape), "the disk keyspace")
        metrics = run(*scrape)
    named = set(re.findall(r"keypact_\w+", json.dumps(rules)))
    assert len(named) > 10
    assert named - set(re.findall(r"^\w+", metrics, re.MULTILINE)) == set()


def test_a_condition_raises_one_alert_however_many_nodes_and_partitions_report_it(tmp_path):
    labels = {"job": "keypact", "kind": "stuck", "node_id": "2", "keyspace": "orders", "severity": "critical"}
    selector = ",".join(f'{name}="{value}"' for name, value in labels.items())
    series = [f'keypact_health_conditions{{{selector},instance="{n}",partition="{p}"}}' for n in "ab" for p in "01"]
    absent = 'keypact_health_conditions{job="keypact",kind="no_quorum",severity="critical"}'
    summary = "Commands are refused: stuck on node 2 in keyspace orders. `keypact status` names the partitions and says what to do."
    runbook = "file:///usr/share/doc/keypact/docs/operate/runbooks.md#stuck"
    alert = {"exp_labels": labels, "exp_annotations": {"summary": summary, "runbook_url": runbook}}
    case = {
        "interval": "1m",
        "input_series": [
            {"series": name, "values": "0 0 0" if name == absent else "1 1 1"} for name in [*series, absent]
        ],
        "alert_rule_test": [{"eval_time": "2m", "alertname": "KeypactCommandsRefused", "exp_alerts": [alert]}],
    }
    check_alerts(tmp_path, case)


def test_gateways_and_disk_keyspaces_raise_only_their_own_alerts(tmp_path):
    gateway = 'job="keypact-gateway",instance="cut-off"'
    series = {
        f"keypact_gateway{{{gateway}}}": "1x30",
        f"keypact_ready{{{gateway}}}": "0x30",
        f'keypact_group_leader{{{gateway},group="catalog"}}': "0x30",
        f'keypact_health_conditions{{{gateway},kind="no_quorum",severity="critical"}}': "1x30",
        'up{job="keypact-gateway",instance="gone"}': "0x30",
        'keypact_storage_miss_seconds_bucket{instance="slow",le="0.5"}': "0+60x30",
        'keypact_storage_miss_seconds_bucket{instance="slow",le="+Inf"}': "0+60x30",
    }
    for instance, hits, misses in [("cold", 0, 9000), ("warm", 90_000, 9000), ("quiet", 0, 60)]:
        series[f'keypact_storage_hits_total{{instance="{instance}"}}'] = f"0+{hits}x30"
        series[f'keypact_storage_misses_total{{instance="{instance}"}}'] = f"0+{misses}x30"
    alerts = {
        "GatewayNotReady": "cut-off",
        "GatewayDown": "gone",
        "DiskKeyspaceMisses": "cold",
        "DiskKeyspaceSlow": "slow",
    }
    samples = [{"labels": f'{{alertname="Keypact{name}",instance="{at}"}}', "value": 1} for name, at in alerts.items()]
    firing = 'count by (alertname, instance) (ALERTS{alertstate="firing"})'
    case = {
        "interval": "1m",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [{"eval_time": "25m", "expr": firing, "exp_samples": samples}],
    }
    check_alerts(tmp_path, case)
