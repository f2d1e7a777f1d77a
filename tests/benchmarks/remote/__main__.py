"""Run the remote benchmarks without stopping other servers: python -m tests.benchmarks.remote."""

import argparse
import json

from tests.benchmarks.remote import suite


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.remote")
    parser.add_argument("--only", choices=suite.BENCHMARKS, help="run one benchmark")
    parser.add_argument("--quick", action="store_true", help="run one round instead of three")
    parser.add_argument("--delay-ms", type=float, default=suite.DELAY_SECONDS * 1000)
    arguments = parser.parse_args()
    findings = suite.run(
        [arguments.only] if arguments.only else list(suite.BENCHMARKS),
        quick=arguments.quick,
        delay_seconds=arguments.delay_ms / 1000,
    )
    print(json.dumps(findings.as_json(), indent=2))


if __name__ == "__main__":
    main()
