"""The variants of shared tests that run in ``make test-all``, but not in ``make test``.

A ``slow`` marker on an inherited test or a shared fixture would apply to every binding, so
``conftest.py`` marks these by node id. It never marks a test that the documentation or a guard
cites. Each comment names what keeps the behaviour in CI.
"""

import re

_BROKER_CONTRACT = r"adapters/(kafka|rabbitmq|rocketmq|rocketmq_grpc)/test_broker_contract.py"

# A file under tests/, and the start of the rest of a node id. Both are regular expressions.
_VARIANTS = {
    # CI has each database at its default isolation level, MariaDB at READ COMMITTED, and asyncpg.
    "contracts/test_outbox_store.py": [
        "TestPostgreSql(RepeatableRead|Serializable)::",
        "Test(Aiomysql|Aiosqlite|Asyncmy|AsyncPsycopg)::",
    ],
    # CI has PostgreSQL at the levels below and above it.
    "contracts/test_inbox.py": [r"Test\w+OnPostgreSql::\w+\[.*REPEATABLE READ"],
    # The core does this for every broker. CI has it in process and on Redis.
    _BROKER_CONTRACT: [
        r"\w+::test_a_code_is_taken_once_for_an_event",
        r"\w+::test_a_condition_",
        r"\w+::test_a_coroutine_function_is_no_handler",
        r"\w+::test_a_successor_",
        r"\w+::test_an_event_of_a_newer_version_is_tried_again",
        r"\w+::test_subscribers_and_their_dependencies_can_be_listed",
        r"\w+::test_subscribers_that_would_wait_for_each_other_are_refused",
        # Each broker keeps test_a_delayed_subscriber_is_called_later_and_blocks_nobody.
        r"\w+::test_a_delayed_subscriber_is_called$",
    ],
    "adapters/kafka/test_broker_contract.py": [
        # test_silent_broker.py has these.
        r"TestKafka::test_(publishing_fails|many_messages_fail)_in_time_while_the_broker_is_silent",
        # test_consuming_goes_on_by_itself_when_the_broker_is_back makes the same assertions.
        "TestKafka::test_publishing_fails_in_time_while_the_broker_is_away",
        # test_consumer_rebalance.py has this.
        "TestKafka::test_order_survives_members_that_come_and_go",
    ],
    # Repeats at random the cut of test_a_record_whose_acknowledgement_was_lost_is_stored_once.
    "adapters/kafka/test_cut_connection.py": ["test_nothing_is_lost_or_overtaken_"],
    # Each waits 30 s for the native client to reconnect. CI keeps one such test,
    # test_what_was_in_hand_in_an_outage_is_settled_after_it, and both of these over gRPC.
    "adapters/rocketmq/test_broker_contract.py": [
        "TestRocketMq::test_consuming_goes_on_by_itself_when_the_broker_is_back",
        "TestRocketMq::test_one_that_cannot_start_may_be_started_again",
    ],
    # These repeat tests of the broker contract in a child process.
    "adapters/rocketmq/test_consumer_subscribers.py": [
        "test_a_delayed_subscriber_is_called_later_and_blocks_nobody",
        "test_a_handler_may_publish",
        "test_a_shutdown_waits_for_the_handler_at_work_and_leaves_the_rest",
        "test_an_event_for_one_subscriber_is_for_it_and_its_followers",
        "test_an_unreadable_event_is_a_dead_letter_at_once_",
    ],
    # test_consumer.py checks the order when a member is killed or suspended.
    "adapters/rocketmq_grpc/test_broker_contract.py": [
        "TestRocketMqGrpc::test_order_survives_members_that_come_and_go",
    ],
    # CI has every way to exit on SQLite, and a normal exit on each database.
    "adapters/sqlalchemy/connections/test_forking_processes.py": [
        r"test_what_is_queued_at_the_end_\w+\[(postgresql|mariadb)-(?!the end of the script)",
    ],
    # The logic is in Python, not in SQL. CI has it on SQLite and PostgreSQL.
    r"adapters/sqlalchemy/(session/test_tracking\w*|store/test_event_evolution).py": [
        r"\w+\[mariadb",
    ],
    "adapters/sqlalchemy/test_(segment_allocator_processes|unit_of_work_registering).py": [
        r"\w+\[mariadb",
    ],
    # CI has one async driver for each database.
    "adapters/app/test_(async|retention).py": [r"\w+\[.*\+(aiomysql|psycopg_async)"],
}
_PATTERN = re.compile(
    "|".join(f"tests/{file}::{test}" for file, tests in _VARIANTS.items() for test in tests)
)


def is_redundant(node_id: str) -> bool:
    return _PATTERN.match(node_id) is not None
