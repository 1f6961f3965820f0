"""What happens to the volume of a stopped node, imitated on its files."""

import shutil

from everwrite.replica.identity import PeerAnswers, decode_identity, encode_identity


def identity_of(data):
    return decode_identity((data / "IDENTITY").read_bytes(), str(data))


def reattach(data):
    """Make the directory look as if it had been written under another device number."""
    identity = identity_of(data)
    device, inodes = identity.place.split(":", 1)
    (data / "IDENTITY").write_bytes(encode_identity(identity._replace(place=f"{int(device) + 1}:{inodes}")))


def roll_back(data, snapshot):
    """Put a copy of the directory back in its place. As with a block device, it and its lock keep their inodes."""
    for path in data.iterdir():
        if path.name != "LOCK":
            shutil.rmtree(path) if path.is_dir() else path.unlink()
    shutil.copytree(snapshot, data, ignore=lambda folder, _: ["LOCK"] * (folder == str(snapshot)), dirs_exist_ok=True)


def take_snapshot(data, snapshot):
    shutil.copytree(data, snapshot)
    return snapshot


def no_answers(_origin, _timestamp):
    """The `ask_peers` of a node that reaches none."""
    return PeerAnswers()
