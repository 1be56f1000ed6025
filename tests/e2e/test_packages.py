"""Each package of `cargo xtask dist` installs outside the checkout, and serves the README's example.

KEYPACT_PACKAGES names a directory with the packages of KEYPACT_BIN. Without it, they are built with little compression.
"""

import base64
import csv
import filecmp
import gzip
import hashlib
import io
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tarfile
import tomllib
import zipfile
from contextlib import contextmanager
from pathlib import Path

import pytest
import yaml
from harness import BINARY, ROOT, Connection, up, wait_for
from hosts import HOME, named_hosts
from notices import LICENSE_FILES, check_notices, check_notices_text
from private_root import container, copy_of_this_system
from test_manual import check_readme_example

pytestmark = pytest.mark.long

XTASK = os.environ.get("KEYPACT_XTASK", ROOT / "target/debug/keypact-xtask")
VERSION = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
SETTINGS = "/etc/keypact/keypact.env"
NOBODY = (65534, 65534)


def run(*command, **options):
    done = subprocess.run(command, capture_output=True, text=True, timeout=240, **options)
    assert done.returncode == 0, f"{command}: exit {done.returncode}\n{done.stdout}{done.stderr}"
    return done.stdout


def dist(directory, **options):
    run(XTASK, "dist", "--binary", BINARY, "--compression", "1", "--out", directory, **options)
    return directory


@pytest.fixture(scope="module")
def packages(tmp_path_factory):
    if "KEYPACT_PACKAGES" in os.environ:
        yield Path(os.environ["KEYPACT_PACKAGES"])
        return
    directory = tmp_path_factory.mktemp("packages")
    yield dist(directory)
    shutil.rmtree(directory)


@pytest.fixture
def scratch(tmp_path):
    """Unlike `tmp_path`, it is not kept, since it gets copies of the binary."""
    (directory := tmp_path / "scratch").mkdir()
    yield directory
    shutil.rmtree(directory)


@pytest.fixture
def system(scratch):
    with copy_of_this_system(scratch / "root") as system:
        yield system


def package(packages, suffix):
    [name] = [name for name in (packages / "SHA256SUMS").read_text().split() if name.endswith(suffix)]
    assert VERSION in name
    return packages / name


def check_example(command, directory):
    """Runs `up` through the words of `command`, and the README's example on its nodes."""
    script = directory / "start"
    script.write_text(f'#!/bin/sh\nexec {shlex.join(map(str, command))} "$@"\n')
    script.chmod(0o755)
    with up(directory, binary=script) as port:
        check_readme_example(port)


@contextmanager
def serving(command, port, password=None):
    """Yields a connection to the node that `command` starts. The node must stop cleanly on SIGTERM."""

    def connect():
        assert process.poll() is None, "the node exited"
        connection = Connection("127.0.0.1", port)
        if password:
            connection("AUTH", password)
        return connection if connection("EXISTS", "key") in (0, 1) else connection.close()

    with subprocess.Popen(command, stdin=subprocess.DEVNULL) as process:
        try:
            with wait_for(connect, "the node to serve", timeout=60) as connection:
                yield connection
        finally:
            process.terminate()
    assert process.returncode == 0


def unit_command(system, path, instance=""):
    """Prepares the state directory as systemd would, and returns the unit's command with its user and variables."""
    text = system.path(path).read_text().replace("%i", instance)
    unit = dict(re.findall(r"^(\w+)=(.*)$", text, re.MULTILINE))
    assignments = unit["Environment"] + "\n" + system.path(unit["EnvironmentFile"]).read_text()
    env = dict(re.findall(r"^(\w+)=(.*)$", assignments, re.MULTILINE))
    uid, gid = system.run("getent", "passwd", unit["User"]).split(":")[2:4]
    assert uid != "0"
    state = f"/var/lib/{unit['StateDirectory']}"
    system.run("install", "-d", "-o", uid, "-g", gid, "-m", unit["StateDirectoryMode"], state)
    return system.command(*unit["ExecStart"].split(), user=(uid, gid), cwd="/", env=env)


def check_units(system, prefix):
    """Chooses the settings file's first set-up, and runs both units side by side."""
    units = ["keypact.service", "keypact@second.service", "keypact-backup.service", "keypact-standby.service"]
    assert "keypact" not in system.run("systemd-analyze", "verify", *units)
    settings = system.path(SETTINGS).read_text().replace("#KEYPACT_BOOTSTRAP", "KEYPACT_BOOTSTRAP", 1)
    system.path(SETTINGS).write_text(settings)
    system.path("/etc/keypact/keypact-second.env").write_text(settings + "KEYPACT_ADVERTISE=127.0.0.1:7002\n")
    first = unit_command(system, f"{prefix}/lib/systemd/system/keypact.service")
    second = unit_command(system, f"{prefix}/lib/systemd/system/keypact@.service", "second")
    with serving(first, 7001) as one, serving(second, 7002) as other:
        assert one("SET", "key", "kept") == "OK"
        assert other("GET", "key") is None


def check_installed_files(system, prefix, zsh_functions):
    assert filecmp.cmp(system.path(f"{prefix}/bin/keypact"), BINARY, shallow=False)
    for name in ("redis-server", "valkey-server"):
        assert "keypact" in system.run(f"{prefix}/libexec/keypact/{name}", "--version")
    # The links must not shadow the Redis of this machine.
    assert "keypact" not in system.run("redis-server", "--version")
    share = system.path(f"{prefix}/share")
    completions = {
        "bash": "bash-completion/completions/keypact",
        "fish": "fish/vendor_completions.d/keypact.fish",
        "zsh": f"zsh/{zsh_functions}/_keypact",
    }
    for shell, path in completions.items():
        assert (share / path).read_text() == run(BINARY, "completions", shell)
    pages = {page.name: gzip.decompress(page.read_bytes()).decode() for page in share.glob("man/man1/keypact*")}
    assert "keypact\\-serve(1)" in pages["keypact.1.gz"]
    assert "\\-\\-wait" in pages["keypact-node-can-stop.1.gz"]
    assert ".nf\n  keypact up " in pages["keypact-up.1.gz"]
    assert "keypact-command-table.1.gz" not in pages
    assert (share / "doc/keypact/docs/start/tutorial.md").is_file()
    check_notices(share / "doc/keypact")
    for name in ("deploy/alerts.yaml", "deploy/grafana.json"):
        assert filecmp.cmp(share / "doc/keypact" / name, ROOT / name, shallow=False)


def test_the_checksums_cover_four_packages(packages):
    assert run("sha256sum", "--check", "--strict", "SHA256SUMS", cwd=packages).count("\n") == 4


def test_the_archive_installs_below_usr_local(packages, system, scratch, network):
    archive = package(packages, ".tar.gz")
    shutil.copy(archive, system.path("/tmp"))
    system.run("tar", "-xzf", archive.name, "-C", "/usr/local", "--strip-components=1")
    check_installed_files(system, "/usr/local", "site-functions")
    check_example(system.command("keypact", user=NOBODY), scratch)
    system.run("useradd", "--system", "keypact")
    system.run("install", "-D", "-m", "600", "/usr/local/share/doc/keypact/deploy/keypact.env", SETTINGS)
    check_units(system, "/usr/local")


def test_the_debian_package_serves_and_keeps_settings_and_data(packages, system, scratch, network):
    deb = package(packages, ".deb")
    depends = run("dpkg-deb", "--field", deb, "Depends")
    assert re.findall(r"(\S+) \(>= ", depends) == ["libc6", "libgcc-s1", "libstdc++6"], depends
    shutil.copy(deb, system.path("/tmp"))
    # Container images tell dpkg to omit documentation. The triggers would index all manual pages.
    install = ["dpkg", "--no-triggers", "--path-include=/*", "--install", deb.name]
    assert "systemctl enable --now keypact" in system.run(*install)
    assert system.run("dpkg", "--verify", "keypact") == ""
    assert system.path(SETTINGS).stat().st_mode & 0o777 == 0o600
    check_installed_files(system, "/usr", "vendor-completions")
    check_notices_text(system.path("/usr/share/doc/keypact/copyright").read_text())
    check_example(system.command("keypact", user=NOBODY), scratch)
    check_units(system, "/usr")

    edited = system.path(SETTINGS).read_text()
    assert "one at a time" in system.run(*install)
    assert system.path(SETTINGS).read_text() == edited
    with serving(unit_command(system, "/usr/lib/systemd/system/keypact.service"), 7001) as node:
        assert node("GET", "key") == b"kept"

    enabled = system.path("/etc/systemd/system/multi-user.target.wants/keypact.service")
    assert not enabled.is_symlink()
    system.run("systemctl", "--root=/", "enable", "keypact")
    assert enabled.is_symlink()
    system.run("dpkg", "--no-triggers", "--purge", "keypact")
    assert not enabled.is_symlink() and not system.path(SETTINGS).exists()
    assert not system.path("/usr/bin/keypact").exists()
    assert list(system.path("/var/lib/keypact/node").iterdir())


def check_gateway_example(ops):
    """Continues the production page, with `ops` as the application's host."""
    page = (ROOT / "docs/operate/gateways.md").read_text().partition("\n## ")[0].replace("app1", "ops")
    ops.type(page)
    assert "Connection refused" in ops.attempt("ssh db1 redis-cli -h ops -p 7001 PING")[1]
    # Without `advertise`, it takes the address by which it reaches the nodes, which its certificate lacks.
    ops.run("systemctl stop keypact")
    _, log = ops.attempt(f"env $(grep -v ADVERTISE {SETTINGS}) keypact serve --dir unnamed")
    assert "has not joined. It would advertise 192.0.2." in log


@pytest.mark.timeout(900)
def test_the_production_page_works_as_written(packages, scratch, network):
    with named_hosts(["db1", "db2", "db3", "ops"], network, scratch) as hosts:
        ops = hosts.pop("ops")
        ops.run("mkdir cluster; cd cluster")
        shutil.copy(package(packages, ".deb"), ops.path(f"{HOME}/cluster/keypact.deb"))
        ops.type((ROOT / "docs/operate/production.md").read_text())
        for host in hosts.values():
            for secret in (SETTINGS, "/etc/keypact/tls/node.key"):
                assert host.path(secret).stat().st_mode & 0o777 == 0o600
            # Once for the upgrade, and once before the restore.
            assert host.path("/run/keypact.log").read_text().count("stopped as asked") == 2
        check_gateway_example(ops)


def test_the_wheel_installs_a_command_and_a_module(packages, scratch):
    wheel, python = package(packages, ".whl"), scratch / "venv/bin/python"
    with zipfile.ZipFile(wheel) as contents:
        record = f"keypact-{VERSION}.dist-info/RECORD"
        rows = {name: rest for name, *rest in csv.reader(contents.read(record).decode().splitlines())}
        assert sorted(rows) == sorted(contents.namelist()) and rows.pop(record) == ["", ""]
        for name, row in rows.items():
            data = contents.read(name)
            digest = base64.urlsafe_b64encode(hashlib.sha256(data).digest()).decode().rstrip("=")
            assert row == [f"sha256={digest}", str(len(data))], name
    needed = re.findall(r"Name: GLIBC_2\.(\d+)", run("readelf", "--version-info", "--wide", BINARY))
    assert int(re.search(r"-manylinux_2_(\d+)_", wheel.name)[1]) >= max(map(int, needed))

    run(sys.executable, "-m", "venv", "--without-pip", scratch / "venv")
    run(sys.executable, "-m", "pip", "--python", python, "install", "--no-index", "--disable-pip-version-check", wheel)
    assert filecmp.cmp(python.with_name("keypact"), BINARY, shallow=False)
    [info] = scratch.glob("venv/lib/*/site-packages/keypact-*.dist-info")
    assert re.findall(r"^License-File: (.*)$", (info / "METADATA").read_text(), re.MULTILINE) == LICENSE_FILES
    check_notices(info / "licenses")
    assert run("keypact", "--version", env={"PATH": str(python.parent)}) == f"keypact {VERSION}\n"
    assert subprocess.run([python, "-m", "keypact", "--no-such-flag"], cwd=scratch, capture_output=True).returncode == 2
    check_example([python, "-m", "keypact"], scratch)


def unpack_image(path, directory):
    """Checks every digest and size, and both manifests. Returns the settings of the container."""
    with tarfile.open(path) as archive:

        def blob_path(descriptor):
            return "blobs/" + descriptor["digest"].replace(":", "/")

        def read(descriptor, media_type):
            data = archive.extractfile(blob_path(descriptor)).read()
            assert descriptor["mediaType"] == f"application/vnd.oci.image.{media_type}"
            assert (descriptor["digest"], descriptor["size"]) == (sha256(data), len(data))
            return data

        assert json.load(archive.extractfile("oci-layout")) == {"imageLayoutVersion": "1.0.0"}
        [entry] = json.load(archive.extractfile("index.json"))["manifests"]
        manifest = json.loads(read(entry, "manifest.v1+json"))
        config = json.loads(read(manifest["config"], "config.v1+json"))
        for descriptor, diff_id in zip(manifest["layers"], config["rootfs"]["diff_ids"], strict=True):
            layer = gzip.decompress(read(descriptor, "layer.v1.tar+gzip"))
            assert sha256(layer) == diff_id
            with tarfile.open(fileobj=io.BytesIO(layer)) as files:
                assert {(file.name, file.uid) for file in files if file.uid} == {("./data", 10001)}
            subprocess.run(["tar", "--extract", "--numeric-owner", "-C", directory], input=layer, check=True)
        docker = {"Config": blob_path(manifest["config"]), "Layers": list(map(blob_path, manifest["layers"]))}
        assert json.load(archive.extractfile("manifest.json")) == [docker | {"RepoTags": [f"keypact:{VERSION}"]}]
    assert (config["os"], config["architecture"]) == ("linux", run("dpkg", "--print-architecture").strip())
    return config["config"]


def sha256(data):
    return "sha256:" + hashlib.sha256(data).hexdigest()


def check_against_dockerfile(config):
    final_stage = (ROOT / "deploy/Dockerfile").read_text().rpartition("\nFROM ")[2]
    lines = dict(re.findall(r"^([A-Z]+) (.*)$", final_stage, re.MULTILINE))
    assert (config["User"], config["WorkingDir"]) == (lines["USER"], lines["WORKDIR"])
    assert (config["Entrypoint"], config["Cmd"]) == (json.loads(lines["ENTRYPOINT"]), json.loads(lines["CMD"]))
    assert list(config["Volumes"]) == [lines["VOLUME"]]
    assert list(config["ExposedPorts"]) == [f"{port}/tcp" for port in lines["EXPOSE"].split()]


def test_the_image_runs_from_its_own_root(packages, scratch, network):
    (root := scratch / "root").mkdir()
    config = unpack_image(package(packages, ".oci.tar"), root)
    check_against_dockerfile(config)
    assert filecmp.cmp(root / "usr/local/bin/keypact", BINARY, shallow=False)
    manifests = yaml.safe_load_all((ROOT / "deploy/kubernetes.yaml").read_text())
    [pod] = next(m for m in manifests if m["kind"] == "StatefulSet")["spec"]["template"]["spec"]["containers"]
    assert pod["image"] == f"keypact:{VERSION}"
    # A container engine provides this file.
    (root / "etc/hosts").write_text("127.0.0.1 localhost db1\n")

    process = {"user": config["User"].split(":"), "cwd": config["WorkingDir"]}
    with container(root, dict(variable.split("=", 1) for variable in config["Env"])) as image:
        assert image.run("sh", "-c", "mktemp > /dev/null && id -un", **process) == "keypact\n"
        assert int(image.run("grep", "-c", "BEGIN CERTIFICATE", "/etc/ssl/certs/ca-certificates.crt", **process)) > 100
        check_example(image.command(*config["Entrypoint"], **process), scratch)

        env = {"KEYPACT_BOOTSTRAP": "true", "KEYPACT_ADVERTISE": "db1:7001", "KEYPACT_PASSWORD": "of-the-test"}
        default_command = image.command(*config["Entrypoint"], *config["Cmd"], env=env, **process)
        with serving(default_command, 7001, env["KEYPACT_PASSWORD"]) as node:
            assert node("SET", "key", "value") == "OK"
            image.run(*pod["lifecycle"]["preStop"]["exec"]["command"], env=env, **process)


def test_the_image_has_the_notices_of_all_its_programs(packages, scratch):
    unpack_image(package(packages, ".oci.tar"), scratch)
    check_notices(scratch / "usr/share/doc/keypact")
    libraries = [f"/{path.relative_to(scratch)}" for path in scratch.rglob("*.so*")]
    assert libraries
    for library in libraries:
        # dpkg knows a file either below /usr or below the links that lead there.
        name = os.path.realpath(library).removeprefix("/usr")
        owner = run("dpkg-query", "--search", f"*{name}").partition(":")[0]
        assert (scratch / "usr/share/doc" / owner / "copyright").is_file(), library


def test_the_context_of_the_dockerfile_gives_the_notices(scratch):
    """Without Docker: Cargo must accept the files that the build gets, and they must include what the notices read."""
    rules = (ROOT / "deploy/Dockerfile.dockerignore").read_text().splitlines()
    included = [rule.removeprefix("!") for rule in rules if rule.startswith("!")]
    files = run("git", "ls-files", "--", *included, cwd=ROOT).splitlines()
    run("cp", "--parents", "--no-dereference", *files, scratch, cwd=ROOT)
    run("cargo", "metadata", "--format-version=1", "--locked", "--filter-platform=host-tuple", cwd=scratch)
    assert {".cargo/config.toml", "LICENSE", "LICENSE-APACHE", "LICENSE-MIT"} <= set(files)

    dockerfile = (ROOT / "deploy/Dockerfile").read_text()
    [directory] = re.findall(r"^RUN cargo xtask notices --out (\S+)$", dockerfile, re.MULTILINE)
    assert f"\nCOPY --from=build {directory} /usr/share/doc/keypact\n" in dockerfile
    run(XTASK, "notices", "--out", scratch / "licenses")
    check_notices(scratch / "licenses")


def test_the_image_stands_in_for_that_of_redis(packages, scratch, network):
    (root := scratch / "root").mkdir()
    config = unpack_image(package(packages, ".oci.tar"), root)
    network.add(1)
    other_host = [*network.enter(1), "redis-cli", "-h", "192.0.2.5"]
    process = {"user": config["User"].split(":"), "cwd": config["WorkingDir"]}
    with container(root, dict(variable.split("=", 1) for variable in config["Env"])) as image:

        def started(*words, password=None, **env):
            return serving(image.command(*config["Entrypoint"], *words, env=env, **process), 6379, password)

        with started(*config["Cmd"]) as node:
            assert node("SET", "key", "kept") == "OK"
            assert image.run("redis-cli", "ping", **process) == "PONG\n"
            assert "--requirepass" in run(*other_host, "GET", "key")
        assert (root / "data/dump.keypact/node").is_dir()
        with started(KEYPACT_PROTECTED_MODE="no"):
            assert run(*other_host, "GET", "key") == "kept\n"

        (root / "etc/redis.conf").write_text("requirepass x\n")
        commands = [
            "redis-server --appendonly yes --requirepass x",
            "--requirepass x",
            "/etc/redis.conf",
            "sh -c 'exec valkey-server /etc/redis.conf'",
        ]
        for command in commands:
            with started(*shlex.split(command), password="x"):
                assert run(*other_host, "-a", "x", "GET", "key") == "kept\n"
                assert "NOAUTH" in run(*other_host, "GET", "key")

        # A node that has a directory needs no settings for its first start any more.
        with serving(image.command(*config["Entrypoint"], env={"KEYPACT_BOOTSTRAP": "true"}, **process), 7001) as node:
            assert node("SET", "key", "of the cluster") == "OK"
        with serving(image.command(*config["Entrypoint"], **process), 7001) as node:
            assert node("GET", "key") == b"of the cluster"


def test_the_entry_point_passes_on_every_command_of_keypact(scratch):
    (scratch / "keypact").symlink_to(BINARY)
    env = {"PATH": str(scratch)}
    commands = re.findall(r"^  ([a-z][a-z-]+)  ", run(BINARY, "--help").partition("Options:")[0], re.MULTILINE)
    assert {"serve", "status", "help"} <= set(commands)
    command_lines = [[name, "--help"] for name in commands if name not in ("help", "redis-server")]
    for words in [*command_lines, ["help"], ["-h"], ["--help"], ["-V"], ["--version"], ["-Vh"]]:
        assert run(ROOT / "deploy/entrypoint.sh", *words, env=env) == run("keypact", *words, env=env)


def test_missing_tools_and_another_program_are_refused(tmp_path):
    def errors(binary, **env):
        command = [XTASK, "dist", "--binary", binary, "--out", tmp_path / "out"]
        done = subprocess.run(command, env=os.environ | env, capture_output=True, text=True, timeout=120)
        assert done.returncode == 1 and not list(tmp_path.glob("out/*"))
        return done.stderr

    missing = errors(BINARY, CARGO=shutil.which("cargo"), PATH=str(tmp_path))
    assert "dpkg-shlibdeps is missing: apt-get install dpkg-dev\n" in missing and "install zip" in missing
    assert f"not `keypact {VERSION}`" in errors(shutil.which("tar"))
    assert "must be seconds since 1970" in errors(BINARY, SOURCE_DATE_EPOCH="yesterday")


def test_the_same_binary_gives_the_same_packages(scratch):
    env = os.environ | {"SOURCE_DATE_EPOCH": "1700000000"}
    first = dist(scratch / "first", env=env, umask=0o022)
    second = dist(scratch / "another directory", env=env | {"TZ": "EST5", "GZIP": "--rsyncable"}, umask=0o077)
    assert (first / "SHA256SUMS").read_text() == (second / "SHA256SUMS").read_text()
