"""A real Kubernetes on this computer, whose hosts are sets of Linux namespaces.

The control plane has a network namespace of its own, with a bridge to the hosts. No namespace has a
link to the computer's network. A host is containerd, kube-proxy and a kubelet (host.sh).
"""

import json
import os
import secrets
import shutil
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import trustme
import yaml

from tests.system.machines.running import wait

PROGRAMS = (
    "etcd coredns helm kubectl kubelet kube-apiserver kube-controller-manager kube-scheduler"
    " kube-proxy containerd ctr runc iptables conntrack ip unshare nsenter buildah mmdebstrap"
    " micromamba gcc"
).split()
CONTROLLERS = "cpu cpuacct cpuset memory devices freezer blkio pids systemd".split()
CGROUPS, CNI = Path("/sys/fs/cgroup"), Path("/usr/lib/cni")
GATEWAY = "10.99.0.1"
API = f"https://{GATEWAY}:6443"
PAUSE = "localhost/pause:1"
DISKS = 4  # on each host


def why_impossible():
    """Return what this computer lacks for the tests, or ""."""
    if os.geteuid():
        return "needs root"
    if missing := [one for one in PROGRAMS if not shutil.which(one)]:
        return f"needs {', '.join(missing)}"
    if not (CNI / "ptp").exists():
        return "needs containernetworking-plugins"
    if not all((CGROUPS / one / "tasks").exists() for one in CONTROLLERS):
        return "needs cgroup v1"
    tried = subprocess.run("unshare --net --mount --pid --fork --cgroup true".split(), check=False)
    return "may not create namespaces" if tried.returncode else ""


def run(*command, **options):
    options = {"capture_output": True, "text": True, "timeout": 600} | options
    is_checked = options.pop("check", True)
    done = subprocess.run([*map(str, command)], check=False, **options)
    assert not (is_checked and done.returncode), f"{command}:\n{done.stdout}\n{done.stderr}"
    return done


class Host:
    def __init__(self, platform, number, zone):
        self.name, self.number, self.zone = f"host{number}", number, zone
        self.folder, self.address = platform.folder / self.name, f"10.99.0.{10 + number}"
        self.network, self.pods = f"{platform.network}-{number}", f"10.98.{number}"
        self._process, self._boots, self._archives = None, 0, set()

    def cgroups(self):
        rows = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().split())
        own = {names.removeprefix("name="): path.strip("/") for _, names, path in rows}
        return [CGROUPS / one / own[one] / self.network for one in CONTROLLERS]

    def boot(self):
        self._boots += 1
        self._configure()
        for group in self.cgroups():
            group.mkdir(exist_ok=True)
            for name in "cpuset.cpus", "cpuset.mems":
                if (group / name).exists():
                    (group / name).write_text((group.parent / name).read_text())
        enter = "".join(f"echo $$ >{group}/cgroup.procs; " for group in self.cgroups())
        command = [
            "sh",
            "-c",
            f'{enter}exec "$@"',
            "-",
            "nsenter",
            f"--net=/run/netns/{self.network}",
        ]
        command += (
            "unshare --mount --pid --fork --kill-child --mount-proc --uts --ipc --cgroup".split()
        )
        command += [Path(__file__).with_name("host.sh"), self.name, self.address, self.zone]
        with open(self.folder / "log", "a") as log:
            self._process = subprocess.Popen(
                command,
                cwd=self.folder,
                env=os.environ | {"CONTROLLERS": " ".join(CONTROLLERS)},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def cut_power(self):
        """Kill all processes of the host at once. The computer's page cache survives that."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None
            tasks = self.cgroups()[0]
            wait(lambda: not any(x.read_text() for x in tasks.rglob("tasks")), 60, "the host's end")

    def ctr(self, *arguments):
        children = Path(f"/proc/{self._process.pid}/task/{self._process.pid}/children").read_text()
        inside = "nsenter", "--mount", "--pid", "--net", "--target", children.split()[0]
        return run(*inside, "ctr", "--namespace", "k8s.io", *arguments)

    def load(self, archive):
        """Import an image, unless the host has it already."""
        if archive not in self._archives:
            self.ctr("images", "import", archive)
            self._archives.add(archive)

    def _configure(self):
        (self.folder / "cni").mkdir(parents=True, exist_ok=True)
        # After each boot, the pods get other addresses than before.
        addresses = {"subnet": f"{self.pods}.0/24", "rangeStart": f"{self.pods}.{self._boots * 30}"}
        ipam = {"type": "host-local", "dataDir": "/run/cni", "routes": [{"dst": "0.0.0.0/0"}]}
        network = {"cniVersion": "0.4.0", "name": "pods"}
        network["plugins"] = [{"type": "ptp", "ipam": ipam | addresses}]
        (self.folder / "cni/pods.conflist").write_text(json.dumps(network))
        cri = 'plugins."io.containerd.grpc.v1.cri"'
        (self.folder / "containerd.toml").write_text(
            f'version = 2\n[{cri}]\nsandbox_image = "{PAUSE}"\nrestrict_oom_score_adj = true\n'
            f'[{cri}.cni]\nbin_dir = "{CNI}"\nconf_dir = "{self.folder}/cni"\n'
        )
        kubelet = {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
            "authorization": {"mode": "AlwaysAllow"},
            "cgroupDriver": "cgroupfs",
            "clusterDNS": [GATEWAY],
            "clusterDomain": "cluster.local",
            "resolvConf": "",
            "failSwapOn": False,
            "oomScoreAdj": 0,
            "imageGCHighThresholdPercent": 100,
            "evictionHard": {"nodefs.available": "1%", "imagefs.available": "1%"},
        }
        (self.folder / "kubelet.yaml").write_text(yaml.safe_dump(kubelet))


class Platform:
    """A Kubernetes with one host in each of `zones`, and local disks of the default class."""

    def __init__(self, folder, zones):
        self.folder, self.network = folder, f"dynamo-kube-{secrets.token_hex(3)}"
        self.hosts = [Host(self, number, zone) for number, zone in enumerate(zones, 1)]
        self._daemons = []

    def command(self, *words):
        """Return a command that runs beside the control plane, as its administrator."""
        variables = f"KUBECONFIG={self.folder}/kubeconfig", f"HOME={self.folder}/home"
        return ["nsenter", f"--net=/run/netns/{self.network}", "env", *variables, *map(str, words)]

    def run(self, *words, **options):
        return run(*self.command(*words), **options)

    def kubectl(self, *words, **options):
        return self.run("kubectl", *words, **options).stdout

    def get(self, *words):
        return json.loads(self.kubectl("get", *words, "--output=json"))

    def apply(self, *objects):
        self.kubectl("apply", "--filename=-", input=yaml.safe_dump_all(objects))

    def host(self, name):
        return next(one for one in self.hosts if one.name == name)

    def start(self):
        (self.folder / "home").mkdir(parents=True)
        self._connect_hosts()
        self._start_control_plane()
        for host in self.hosts:
            host.boot()
        self.wait_for_hosts()
        self._add_disks()

    def wait_for_hosts(self):
        def count():
            return self.kubectl("get", "nodes", "--no-headers").count(" Ready ")

        wait(lambda: count() == len(self.hosts), 300, "all hosts")

    def load(self, archive, hosts=None):
        with ThreadPoolExecutor(2) as threads:
            [*threads.map(lambda host: host.load(archive), hosts or self.hosts)]

    def stop(self):
        for host in self.hosts:
            host.cut_power()
            for group in filter(Path.exists, host.cgroups()):
                for folder, _, _ in os.walk(group, topdown=False):
                    os.rmdir(folder)
        for daemon in self._daemons:
            with suppress(ProcessLookupError):
                os.killpg(daemon.pid, signal.SIGKILL)
            daemon.wait()
        for network in self.network, *(host.network for host in self.hosts):
            run("ip", "netns", "delete", network, check=False)

    def _connect_hosts(self):
        def ip(network, *lines):
            run("ip", "-netns", network, "-batch", "-", input="\n".join(lines))

        run("ip", "netns", "add", self.network)
        bridge = "link add lan type bridge", f"addr add {GATEWAY}/24 dev lan", "link set lan up"
        ip(self.network, "link set lo up", *bridge)
        for host in self.hosts:
            run("ip", "netns", "add", host.network)
            ip(
                self.network,
                f"link add {host.name} type veth peer eth0 netns {host.network}",
                f"link set {host.name} master lan up",
                f"route add {host.pods}.0/24 via {host.address}",
            )
            others = [one for one in self.hosts if one is not host]
            ip(
                host.network,
                "link set lo up",
                f"addr add {host.address}/24 dev eth0",
                "link set eth0 up",
                f"route add default via {GATEWAY}",
                *(f"route add {one.pods}.0/24 via {one.address}" for one in others),
            )
            forwarding = "echo 1 >/proc/sys/net/ipv4/ip_forward"
            run("nsenter", f"--net=/run/netns/{host.network}", "sh", "-c", forwarding)

    def _start_control_plane(self):
        authority, token = trustme.CA(), secrets.token_hex(16)
        authority.cert_pem.write_to_path(self.folder / "ca.crt")
        own = authority.issue_cert(GATEWAY, "10.96.0.1")
        own.private_key_and_cert_chain_pem.write_to_path(self.folder / "api.pem")
        trustme.CA().private_key_pem.write_to_path(self.folder / "accounts.key")
        (self.folder / "tokens.csv").write_text(f"{token},admin,1,system:masters\n")
        cluster = {"server": API, "certificate-authority": f"{self.folder}/ca.crt"}
        config = {"apiVersion": "v1", "kind": "Config", "current-context": "test"}
        config["clusters"] = [{"name": "test", "cluster": cluster}]
        config["users"] = [{"name": "test", "user": {"token": token}}]
        config["contexts"] = [{"name": "test", "context": {"cluster": "test", "user": "test"}}]
        (self.folder / "kubeconfig").write_text(yaml.safe_dump(config))
        (self.folder / "kubeconfig").chmod(0o600)
        (self.folder / "Corefile").write_text(
            f".:53 {{\n bind {GATEWAY}\n kubernetes cluster.local {{\n"
            f"  kubeconfig {self.folder}/kubeconfig test\n }}\n}}\n"
        )
        self._daemon("etcd --data-dir etcd")
        self._daemon(
            f"kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address {GATEWAY}"
            " --tls-cert-file api.pem --tls-private-key-file api.pem --token-auth-file tokens.csv"
            " --authorization-mode RBAC --service-cluster-ip-range 10.96.0.0/16"
            f" --service-account-issuer {API} --service-account-key-file accounts.key"
            " --service-account-signing-key-file accounts.key"
            " --kubelet-preferred-address-types InternalIP"
        )
        wait(lambda: self.kubectl("get", "--raw", "/readyz", check=False) == "ok", 180, "the API")
        alone = "--kubeconfig kubeconfig --leader-elect=false --secure-port 0"
        self._daemon(
            f"kube-controller-manager {alone} --root-ca-file ca.crt"
            " --service-account-private-key-file accounts.key"
            " --feature-gates MaxUnavailableStatefulSet=true"  # the default from 1.37
        )
        self._daemon(f"kube-scheduler {alone}")
        self._daemon("coredns -conf Corefile")

    def _daemon(self, line):
        with open(self.folder / f"{line.split()[0]}.log", "w") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            command = self.command(*line.split())
            self._daemons.append(
                subprocess.Popen(command, cwd=self.folder, start_new_session=True, **streams)
            )

    def _add_disks(self):
        default = {"storageclass.kubernetes.io/is-default-class": "true"}
        objects = [
            {
                "apiVersion": "storage.k8s.io/v1",
                "kind": "StorageClass",
                "metadata": {"name": "local", "annotations": default},
                "provisioner": "kubernetes.io/no-provisioner",
                "volumeBindingMode": "WaitForFirstConsumer",
            }
        ]
        for host in self.hosts:
            here = {"key": "kubernetes.io/hostname", "operator": "In", "values": [host.name]}
            for number in range(DISKS):
                (path := host.folder / f"disk{number}").mkdir()
                spec = {
                    "capacity": {"storage": "100Gi"},
                    "accessModes": ["ReadWriteOnce"],
                    "storageClassName": "local",
                    "local": {"path": str(path)},
                    "nodeAffinity": {
                        "required": {"nodeSelectorTerms": [{"matchExpressions": [here]}]}
                    },
                }
                metadata = {"name": f"{host.name}-{number}"}
                objects.append(
                    {
                        "apiVersion": "v1",
                        "kind": "PersistentVolume",
                        "metadata": metadata,
                        "spec": spec,
                    }
                )
        self.apply(*objects)
