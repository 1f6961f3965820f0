"""Stands in for `systemctl` on a test machine: `restart` runs a unit's command as its user, and waits for a node."""

import configparser
import os
import shlex
import shutil
import socket
import subprocess
import sys
from pathlib import Path


def start(name):
    unit = configparser.ConfigParser(interpolation=None)
    unit.read_string(Path(f"/etc/systemd/system/{name}").read_text())
    service = unit["Service"]
    user, state = service["User"], Path("/var/lib", service["StateDirectory"])
    state.mkdir(mode=int(service["StateDirectoryMode"], 8), exist_ok=True)
    shutil.chown(state, user, user)
    variable, _, value = service["Environment"].partition("=")
    # The interpreter and the checkout may be in a private home directory, so the user may read everything.
    as_user = ["setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups"]
    as_user += ["--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"]
    folder = Path(os.environ["MACHINE"])
    if service["Type"] == "exec":
        restarting = ["sh", "-c", 'while :; do "$@"; sleep 2; done', name, *shlex.split(service["ExecStart"])]
        with (folder / "journal").open("ab") as journal:
            process = subprocess.Popen(
                [*as_user, *restarting], env={variable: value}, cwd="/", stdin=subprocess.DEVNULL, stdout=journal,
                stderr=journal,
            )  # fmt: skip
        (folder / f"{name}.pid").write_text(str(process.pid))
        return
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notifications, (folder / "journal").open("ab") as journal:
        notifications.bind("\0notify")
        notifications.settimeout(1)
        process = subprocess.Popen(
            [*as_user, *shlex.split(service["ExecStart"])], env={variable: value, "NOTIFY_SOCKET": "@notify"},
            cwd="/", stdin=subprocess.DEVNULL, stdout=journal, stderr=journal,
        )  # fmt: skip
        (folder / f"{name}.pid").write_text(str(process.pid))
        while process.poll() is None:
            try:
                if notifications.recv(4096) == b"READY=1":
                    return
            except TimeoutError:
                continue
    sys.exit(f"{name} has failed:\n{(folder / 'journal').read_text()}")


if __name__ == "__main__" and sys.argv[1] == "restart":
    start(sys.argv[2])
