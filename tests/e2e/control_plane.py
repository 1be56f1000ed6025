"""A Kubernetes control plane without machines, in a private network namespace that has only loopback."""

import json
import shutil
import ssl
import subprocess
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPSConnection

from etcd import Etcd
from harness import ROOT, wait_for
from network import Network

PORT, TOKEN = 6443, "token-of-the-test"


def programs():
    """The directory with `kube-apiserver`. The package is large, so it is fetched on first use."""
    prefix = ROOT / "target/kubernetes"
    if found := shutil.which("kube-apiserver") or shutil.which("kube-apiserver", path=prefix / "bin"):
        return found.removesuffix("/kube-apiserver")
    command = ["micromamba", "create", "--quiet", "--yes", "--prefix", prefix, "--channel", "conda-forge"]
    subprocess.run([*command, "kubernetes-server=1.34"], check=True)
    return prefix / "bin"


class Api:
    """`api("GET", path)`. `config` is the path of a kubeconfig file."""

    def __init__(self, directory):
        self.authority, self.config = str(directory / "apiserver.crt"), str(directory / "kubeconfig")
        cluster = {"server": f"https://127.0.0.1:{PORT}", "certificate-authority": self.authority}
        entries = {"cluster": cluster, "user": {"token": TOKEN}, "context": {"cluster": "test", "user": "test"}}
        config = {f"{kind}s": [{"name": "test", kind: entry}] for kind, entry in entries.items()}
        (directory / "kubeconfig").touch(0o600)
        (directory / "kubeconfig").write_text(json.dumps(config | {"current-context": "test"}))

    def __call__(self, method, path, body=None):
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        context = ssl.create_default_context(cafile=self.authority)
        with closing(HTTPSConnection("127.0.0.1", PORT, timeout=60, context=context)) as connection:
            headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": kind}
            connection.request(method, path, body and json.dumps(body), headers)
            response = connection.getresponse()
            text = response.read()
        if response.status >= 300:
            raise OSError(f"{method} {path}: {response.status} {text}")
        return text if path == "/readyz" else json.loads(text)


@contextmanager
def control_plane(directory):
    """Runs etcd, the API server, the scheduler, and the controllers that a StatefulSet needs."""
    installed = programs()
    with ExitStack() as cleanup:

        def start(program, *flags):
            with (directory / f"{program}.log").open("wb") as log:
                command = [f"{installed}/{program}", "--bind-address=127.0.0.1", *flags]
                process = cleanup.enter_context(subprocess.Popen(command, cwd=directory, stdout=log, stderr=log))
            cleanup.callback(process.kill)

        cleanup.enter_context(closing(Network()))
        etcd = cleanup.enter_context(Etcd(directory / "etcd"))
        subprocess.run(["openssl", "genrsa", "-out", "accounts.key"], cwd=directory, check=True, capture_output=True)
        (directory / "tokens").write_text(f"{TOKEN},test,1,system:masters\n")
        start(
            "kube-apiserver",
            f"--etcd-servers=http://127.0.0.1:{etcd.ports[0]}",
            f"--secure-port={PORT}",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            "--service-cluster-ip-range=10.0.0.0/24",
            "--cert-dir=.",
            "--token-auth-file=tokens",
            "--service-account-issuer=test",
            "--service-account-key-file=accounts.key",
            "--service-account-signing-key-file=accounts.key",
            # Copies a machine's zone to its pods.
            "--feature-gates=PodTopologyLabelsAdmission=true",
        )
        api = Api(directory)
        wait_for(lambda: api("GET", "/readyz"), "the API server", 120)
        flags = [f"--kubeconfig={api.config}", "--leader-elect=false", "--secure-port=0"]
        start("kube-scheduler", *flags)
        start("kube-controller-manager", *flags, "--controllers=statefulset,serviceaccount,persistentvolume-binder")
        yield api
