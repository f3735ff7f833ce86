"""Runs one of the example shop's participants, or seeds or audits the shop's databases."""

import argparse
import json
from collections.abc import Sequence
from pathlib import Path

from outlast.coordinator.serving.long_lived import freeze_imported_modules

from ..cli.argument_types import a_path
from ..cli.arguments import add_server_arguments, serve_or_explain
from . import SERVICES, audit, inventory, orders, payments


def seed_shop(data_dir: Path, *, skus: int, stock: int, accounts: int, balance_cents: int) -> None:
    """Creates SKUs `sku-0`, ... with `stock` units each, and accounts `account-0`, ... with `balance_cents` each."""
    inventory.seed(data_dir, {f"sku-{i}": stock for i in range(skus)})
    payments.seed(data_dir, {f"account-{i}": balance_cents for i in range(accounts)})
    orders.seed(data_dir)


def main(argv: Sequence[str] | None = None) -> int:
    """Runs the command and returns the exit status, which is 1 if an audit finds a discrepancy."""
    parser = argparse.ArgumentParser(prog="python -m outlast.participants.shop", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    for name, service in SERVICES.items():
        serving = commands.add_parser(name, help=service.__doc__)
        serving.add_argument("--data", type=a_path, required=True, help="the directory that holds the shop's databases")
        add_server_arguments(serving)
        serving.set_defaults(participant_name=name)  # the event handlers need the participant's name
    seeding = commands.add_parser("seed", help="Creates the databases and fills them with stock and accounts.")
    seeding.add_argument("--data", type=a_path, required=True, help="the directory in which to create the databases")
    seeding.add_argument("--skus", type=int, default=100, help="the number of SKUs")
    seeding.add_argument("--stock", type=int, default=1_000, help="the initial stock of each SKU")
    seeding.add_argument("--accounts", type=int, default=100, help="the number of accounts")
    seeding.add_argument("--balance-cents", type=int, default=1_000_000, help="the initial balance of each account")
    auditing = commands.add_parser("audit", help="Compares the databases, and exits with status 1 if they disagree.")
    auditing.add_argument("--data", type=a_path, required=True, help="the directory that holds the shop's databases")
    arguments = parser.parse_args(argv)
    if arguments.command == "seed":
        seed_shop(
            arguments.data,
            skus=arguments.skus,
            stock=arguments.stock,
            accounts=arguments.accounts,
            balance_cents=arguments.balance_cents,
        )
        return 0
    if arguments.command == "audit":
        report = audit(arguments.data)
        print(json.dumps(report.to_plain(), indent=2))
        return 0 if report.ok else 1
    return serve_or_explain(SERVICES[arguments.command].manager(arguments.data), arguments)


if __name__ == "__main__":
    freeze_imported_modules()
    raise SystemExit(main())
