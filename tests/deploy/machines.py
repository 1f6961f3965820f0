"""Machines for the deployment guide: network namespaces with their own /etc, /opt and /var, and a name server."""

import os
import re
import select
import shlex
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import psutil
import redis
from dnslib import QTYPE, RCODE, RR, A
from dnslib.server import DNSLogger, DNSServer
from redis.backoff import NoBackoff
from redis.retry import Retry

from tests.cluster.hosts import private_network
from tests.cluster.processes import program
from tests.support import ROOT

NAME_SERVER = "10.9.0.1"
DOMAIN = ".db.example"
STEP_SECONDS = 1200
SYSTEM_PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
EVERWRITE = Path(sys.executable).with_name("everwrite")


def blocks(page, heading, language="sh"):
    """The code blocks in one section of a page of the manual."""
    section = (ROOT / "docs" / page).read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(rf"^```{language}\n(.*?)^```", section, re.DOTALL | re.MULTILINE)


class Machine:
    """A host whose changes to /etc, /opt and /var go to `disk`. `enter` is the prefix of a command that runs on it."""

    def __init__(self, host, disk):
        self.host, self.disk = host, disk
        mounts = []
        for name in ("etc", "opt", "var"):
            for each in (disk / name, disk / f"{name}.work"):
                each.mkdir(parents=True, exist_ok=True)
            options = shlex.quote(f"lowerdir=/{name},upperdir={disk / name},workdir={disk / name}.work")
            mounts.append(f"mount -t overlay overlay -o {options} /{name}")
        (disk / "etc" / "resolv.conf").write_text(f"nameserver {NAME_SERVER}\n")
        script = " && ".join([*mounts, "echo mounted", "exec sleep infinity"])
        with host.entered():
            self._holder = subprocess.Popen(
                ["unshare", "--mount", "--propagation=private", "sh", "-c", script], stdout=subprocess.PIPE
            )
        with self._holder.stdout:
            assert self._holder.stdout.readline() == b"mounted\n"
        self.enter = ["nsenter", f"--target={self._holder.pid}", "--net", "--mount"]
        (disk / "holder").write_text(str(self._holder.pid))
        self._processes = []

    def launch(self, *command):
        """Start a command that ends with the machine."""
        with (self.disk / "journal").open("ab") as journal:
            self._processes.append(subprocess.Popen([*self.enter, *command], stdout=journal, stderr=journal))

    def power_off(self):
        for pid in self.disk.glob("*.pid"):
            with suppress(psutil.NoSuchProcess):
                service = psutil.Process(int(pid.read_text()))
                service.suspend()
                for process in (*service.children(), service):
                    process.kill()
                service.wait()
            pid.unlink()
        for process in (*self._processes, self._holder):
            process.kill()
            process.wait()


class Shell:
    """One `bash` session that stops at the first failure."""

    def __init__(self, folder, prefix, variables):
        self._script, self._output = folder / "step.sh", folder / "step.out"
        self._process = subprocess.Popen(
            [*prefix, "bash", "-e", "-o", "pipefail"],
            env=variables,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
        )
        self.run(f"cd {shlex.quote(str(folder))}")

    def run(self, *scripts):
        """Run them in turn, and return their output."""
        self._script.write_text("\n".join(scripts))
        script, output = shlex.quote(str(self._script)), shlex.quote(str(self._output))
        self._process.stdin.write(f"source {script} </dev/null >{output} 2>&1; echo done\n".encode())
        done = select.select([self._process.stdout], [], [], STEP_SECONDS)[0] and self._process.stdout.readline()
        print(*scripts, self._output.read_text(), sep="\n")
        assert done, "the commands have failed"
        return self._output.read_text()

    def close(self):
        for child in psutil.Process(self._process.pid).children(recursive=True):
            child.kill()
        self._process.kill()
        self._process.communicate()


class Site:
    """Machines by name, and `shell` on a workstation in `folder`. `ssh NAME.db.example` runs a command on a machine."""

    def __init__(self, folder, network, stack):
        self.folder, self.network, self._stack = folder, network, stack
        self.machines, self._addresses = {}, {}
        tools = folder / "tools"
        tools.mkdir()
        machines, path = shlex.quote(str(folder / "machines")), shlex.quote(f"{tools}:{SYSTEM_PATH}")
        python, systemctl = shlex.quote(sys.executable), shlex.quote(str(Path(__file__).with_name("systemctl.py")))
        for name, script in {
            "ssh": f"disk={machines}/${{1%{DOMAIN}}}\n"
            f'exec nsenter -t "$(cat "$disk/holder")" -n -m env -i PATH={path} MACHINE="$disk" '
            'XDG_CONFIG_HOME="$disk" sh -c "$2"',
            "systemctl": f'exec {python} -I {systemctl} "$@"',
            "python3": f'exec {python} "$@"',
        }.items():
            (tools / name).write_text(f"#!/bin/sh\n{script}\n")
            (tools / name).chmod(0o755)
        subprocess.run([program("ip", "iproute2"), "address", "add", f"{NAME_SERVER}/32", "dev", "lo"], check=True)
        server = DNSServer(self, NAME_SERVER, 53, logger=DNSLogger(logf=lambda _line: None))
        server.start_thread()
        stack.callback(server.server.server_close)
        stack.callback(server.stop)
        self.workstation = self.add("workstation")
        variables = {"PATH": f"{tools}:{EVERWRITE.parent}:{SYSTEM_PATH}", "XDG_CONFIG_HOME": str(folder / "config")}
        self.shell = Shell(folder, self.workstation.enter, variables)
        stack.callback(self.shell.close)

    def resolve(self, request, _handler):
        """Answer a DNS query, as dnslib's resolver."""
        reply, address = request.reply(), self._addresses.get(str(request.q.qname).rstrip(".").lower())
        if address is None:
            reply.header.rcode = RCODE.NXDOMAIN
        elif request.q.qtype == QTYPE.A:
            reply.add_answer(RR(request.q.qname, rdata=A(address), ttl=1))
        return reply

    def add(self, name, domain=DOMAIN):
        """A machine with a new address. It has the disk of an earlier one of its name."""
        machine = self.machines[name] = Machine(self.network.add(), self.folder / "machines" / name)
        self._stack.callback(machine.power_off)
        self._addresses[name + domain] = machine.host.address
        return machine

    def use_checkout(self):
        """Define the guide's functions, with a `prepare` that links this checkout instead of installing wheels."""
        self.shell.run(blocks("guides/deployment.md", "Start with systemd")[0])
        link = f"mkdir -p /opt/everwrite/bin && ln -sf {EVERWRITE} /opt/everwrite/bin/"
        self.shell.run(f'prepare() {{ ssh "$1{DOMAIN}" "useradd --system --user-group everwrite && {link}"; }}')

    def client(self, name, user="default", password=None, port=7379):
        """A client on the router, which resolves no names: only the certificate's issuer is checked."""
        return redis.Redis(
            self.machines[name].host.address, port, username=user,
            password=password or (self.folder / "shop" / "password").read_text().strip(), ssl=True,
            ssl_ca_certs=str(self.folder / "shop" / "ca.pem"), ssl_check_hostname=False, retry=Retry(NoBackoff(), 0),
            socket_timeout=60,
        )  # fmt: skip


@contextmanager
def running_site(folder):
    with private_network() as network, ExitStack() as stack:
        yield Site(folder, network, stack)


def outside_shell(folder):
    """A shell with this machine's network, which reaches the package index."""
    return Shell(folder, [], os.environ | {"PATH": f"{EVERWRITE.parent}:{os.environ['PATH']}"})
