"""The test cluster's command line: `python3 -m cluster`."""

import argparse
import os
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

from cluster import tools
from cluster.cluster import Cluster
from cluster.collect import collect
from cluster.errors import ClusterError
from cluster.settings import from_environment
from cluster.stopwatch import Stopwatch

NODE_COMMANDS = {
    "crash": "power off a node abruptly",
    "start": "power on a crashed node",
    "cut": "partition a node from all others",
    "mend": "end a node's partition",
    "delete-node": "delete a node",
}


def parser() -> argparse.ArgumentParser:
    """Return the argument parser."""
    top = argparse.ArgumentParser(prog="python3 -m cluster", description=__doc__)
    commands = top.add_subparsers(dest="command", required=True)
    up = commands.add_parser("up", help="start or repair the cluster, and print KUBECONFIG=...")
    up.add_argument("--nodes", type=int, default=2, help="number of nodes in a new cluster (default: 2)")
    commands.add_parser(
        "down", help="stop the cluster and remove everything except binaries, images and logs"
    )
    binaries = commands.add_parser("tools", help="fetch or build binaries, without root or a cluster")
    binaries.add_argument("name", nargs="+")
    commands.add_parser("status", help="show which processes are running")
    commands.add_parser("env", help="print the shell environment; use as eval $(python3 -m cluster env)")
    commands.add_parser("add-node", help="add a node and print its name")
    for name, text in NODE_COMMANDS.items():
        commands.add_parser(name, help=text).add_argument("node")
    commands.add_parser("heal", help="undo every fault")
    load = commands.add_parser("load", help="load images from buildah's storage onto every node")
    load.add_argument("image", nargs="+")
    unload = commands.add_parser("unload", help="remove images from every node")
    unload.add_argument("image", nargs="+")
    commands.add_parser("volumes", help="add PersistentVolumes").add_argument("count", type=int)
    keep = commands.add_parser("collect", help="save a namespace's objects, events and logs")
    keep.add_argument("namespace")
    keep.add_argument("directory", type=Path)
    run = commands.add_parser("run", help="run a command on a node")
    run.add_argument("node")
    run.add_argument("words", nargs=argparse.REMAINDER)
    return top


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a command and return the exit code."""
    options = parser().parse_args(arguments)
    try:
        if options.command == "tools":
            tools.install(from_environment(), options.name)
        else:
            _act(
                Cluster.here() if options.command in ("up", "down", "status") else Cluster.running(), options
            )
    except ClusterError as error:
        print(f"cluster: {error}", file=sys.stderr)
        return 1
    return 0


def _act(cluster: Cluster, options: argparse.Namespace) -> None:
    if os.geteuid() != 0:
        raise ClusterError("the cluster needs namespaces, mounts and cgroups; run this as root (sudo)")
    name = options.command
    if name == "up":
        _up(cluster, options.nodes)
    elif name in NODE_COMMANDS:
        getattr(cluster, name.replace("-", "_"))(options.node)
    else:
        _print(ACTIONS[name](cluster, options))


def _print(output: str | None) -> None:
    if output:
        print(output.rstrip("\n"))


ACTIONS: dict[str, Callable[[Cluster, argparse.Namespace], str | None]] = {
    "down": lambda cluster, _: cluster.down(),
    "status": lambda cluster, _: cluster.status() or f"no cluster is running in {cluster.settings.home}",
    "env": lambda cluster, _: _environment(cluster),
    "add-node": lambda cluster, _: cluster.add_node(),
    "heal": lambda cluster, _: cluster.heal(),
    "load": lambda cluster, options: cluster.load(*options.image),
    "unload": lambda cluster, options: cluster.unload(*options.image),
    "volumes": lambda cluster, options: "\n".join(cluster.add_volumes(options.count)),
    "collect": lambda cluster, options: collect(cluster, options.namespace, options.directory),
    "run": lambda cluster, options: cluster.node(options.node).run(*options.words),
}


def _up(cluster: Cluster, nodes: int) -> None:
    clock = Stopwatch()
    cluster.up(nodes, clock)
    print(clock.table(), file=sys.stderr)
    print(_environment(cluster))


def _environment(cluster: Cluster) -> str:
    return f"export KUBECONFIG={cluster.settings.kubeconfig}\nexport PATH={cluster.settings.bin}:$PATH"


if __name__ == "__main__":
    sys.exit(main())
