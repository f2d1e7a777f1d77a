CREATE TABLE durable_burst (
    consumer_group TEXT NOT NULL,
    subscriber TEXT NOT NULL,
    burst_size BIGINT NOT NULL,
    steady_interval_ns BIGINT NOT NULL,
    even_interval_ns BIGINT NOT NULL,
    steady_turn_at DATETIME NOT NULL,
    even_turn_at DATETIME NOT NULL,
    started_at DATETIME NOT NULL,
    calls BIGINT NOT NULL,
    PRIMARY KEY (consumer_group, subscriber)
);

CREATE TABLE durable_cancellation (
    message_id TEXT NOT NULL,
    outbox TEXT NOT NULL,
    name TEXT NOT NULL,
    aggregate_type TEXT NOT NULL,
    aggregate_id TEXT NOT NULL,
    event_type TEXT NOT NULL,
    kind TEXT NOT NULL,
    event_version INTEGER,
    payload TEXT,
    headers TEXT,
    cron TEXT,
    timezone TEXT,
    created_at DATETIME NOT NULL,
    due_at DATETIME NOT NULL,
    cancelled_at DATETIME NOT NULL,
    note TEXT NOT NULL,
    PRIMARY KEY (message_id)
);

CREATE INDEX durable_cancellation_age ON durable_cancellation (outbox, cancelled_at);

CREATE INDEX durable_cancellation_aggregate ON durable_cancellation (aggregate_id);

CREATE TABLE durable_delivery (
    id INTEGER NOT NULL PRIMARY KEY AUTOINCREMENT,
    consumer_group TEXT NOT NULL,
    subscriber TEXT NOT NULL,
    message_id TEXT NOT NULL,
    aggregate_type TEXT NOT NULL,
    aggregate_id TEXT NOT NULL,
    aggregate_version BIGINT,
    event_type TEXT NOT NULL,
    event_index INTEGER NOT NULL,
    event_version INTEGER NOT NULL,
    payload TEXT,
    headers TEXT,
    topic TEXT NOT NULL,
    queue_key TEXT NOT NULL,
    seq BIGINT,
    status TEXT NOT NULL,
    attempts INTEGER NOT NULL,
    failures INTEGER NOT NULL,
    takeovers INTEGER NOT NULL,
    is_started INTEGER NOT NULL,
    last_error TEXT,
    traceback TEXT,
    saga_key TEXT,
    created_at DATETIME NOT NULL,
    due_at DATETIME NOT NULL,
    status_at DATETIME NOT NULL
);

CREATE UNIQUE INDEX durable_delivery_message ON durable_delivery (message_id, consumer_group, subscriber);

CREATE INDEX durable_delivery_queue ON durable_delivery (queue_key, seq);

CREATE INDEX durable_delivery_status ON durable_delivery (status, consumer_group, subscriber, status_at);

CREATE TABLE durable_position (
    consumer_group TEXT NOT NULL,
    topic TEXT NOT NULL,
    partition_name TEXT NOT NULL,
    epoch BIGINT NOT NULL,
    next_offset BIGINT NOT NULL,
    last_message_id TEXT,
    last_message_ms BIGINT,
    gap TEXT,
    first_offset BIGINT,
    first_message_id TEXT,
    first_message_ms BIGINT,
    readers TEXT,
    PRIMARY KEY (consumer_group, topic, partition_name)
);

CREATE TABLE durable_queue (
    queue_key TEXT NOT NULL,
    consumer_group TEXT NOT NULL,
    subscriber TEXT NOT NULL,
    event_type TEXT NOT NULL,
    head BIGINT NOT NULL,
    tail BIGINT NOT NULL,
    claimed INTEGER NOT NULL,
    claim_token TEXT,
    due_at DATETIME,
    PRIMARY KEY (queue_key)
);

CREATE INDEX durable_queue_due ON durable_queue (consumer_group, subscriber, due_at);

CREATE TABLE durable_rate_limit (
    consumer_group TEXT NOT NULL,
    subscriber TEXT NOT NULL,
    last_turn_at DATETIME NOT NULL,
    PRIMARY KEY (consumer_group, subscriber)
);

CREATE TABLE durable_read_model (
    consumer_group TEXT NOT NULL,
    subscriber TEXT NOT NULL,
    phase TEXT NOT NULL,
    is_rebuild INTEGER NOT NULL,
    is_partial INTEGER NOT NULL,
    events BIGINT NOT NULL,
    done BIGINT NOT NULL,
    event_types TEXT NOT NULL,
    first_row_id BIGINT,
    first_message_id TEXT,
    claim_token TEXT,
    last_error TEXT,
    due_at DATETIME NOT NULL,
    phase_at DATETIME NOT NULL,
    progress_at DATETIME NOT NULL,
    PRIMARY KEY (consumer_group, subscriber)
);

CREATE TABLE durable_removal (
    consumer_group TEXT NOT NULL,
    subscriber TEXT NOT NULL,
    event_type TEXT NOT NULL,
    removed_at DATETIME NOT NULL,
    PRIMARY KEY (consumer_group, subscriber, event_type)
);

CREATE TABLE durable_saga (
    owner_key TEXT NOT NULL,
    outbox TEXT NOT NULL,
    saga_type TEXT NOT NULL,
    saga_key TEXT NOT NULL,
    state_table TEXT NOT NULL,
    state_schema TEXT,
    status TEXT NOT NULL,
    correlation_id TEXT,
    handled BIGINT NOT NULL,
    ignored BIGINT NOT NULL,
    early BIGINT NOT NULL,
    created_at DATETIME NOT NULL,
    updated_at DATETIME NOT NULL,
    status_at DATETIME NOT NULL,
    PRIMARY KEY (owner_key)
);

CREATE INDEX durable_saga_status ON durable_saga (outbox, saga_type, status, status_at);

CREATE TABLE durable_subscription (
    consumer_group TEXT NOT NULL,
    subscriber TEXT NOT NULL,
    event_type TEXT NOT NULL,
    delay_ms BIGINT NOT NULL,
    is_ordered INTEGER NOT NULL,
    is_paused INTEGER NOT NULL,
    depends_on TEXT NOT NULL,
    probe_at DATETIME,
    pause_error TEXT,
    served_at DATETIME NOT NULL,
    PRIMARY KEY (consumer_group, subscriber, event_type)
);

CREATE TABLE durable_timer (
    owner_key TEXT NOT NULL,
    name TEXT NOT NULL,
    outbox TEXT NOT NULL,
    kind TEXT NOT NULL,
    message_id TEXT NOT NULL,
    aggregate_type TEXT NOT NULL,
    aggregate_id TEXT NOT NULL,
    event_type TEXT NOT NULL,
    event_version INTEGER,
    payload TEXT,
    headers TEXT,
    cron TEXT,
    timezone TEXT,
    last_error TEXT,
    created_at DATETIME NOT NULL,
    due_at DATETIME NOT NULL,
    fire_at DATETIME,
    PRIMARY KEY (owner_key, name)
);

CREATE INDEX durable_timer_due ON durable_timer (kind, fire_at);

CREATE INDEX durable_timer_message ON durable_timer (message_id);

CREATE TABLE event_places (
    aggregate_type TEXT NOT NULL,
    aggregate_id TEXT NOT NULL,
    epoch INTEGER NOT NULL,
    aggregate_version BIGINT NOT NULL,
    event_index INTEGER NOT NULL,
    previous_version BIGINT,
    previous_index INTEGER,
    PRIMARY KEY (aggregate_type, aggregate_id)
);

CREATE TABLE id_segment (
    sequence TEXT NOT NULL,
    last_id BIGINT NOT NULL,
    PRIMARY KEY (sequence)
);

CREATE TABLE inbox_message (
    subscriber TEXT NOT NULL,
    message_id TEXT NOT NULL,
    handled_at DATETIME NOT NULL,
    PRIMARY KEY (subscriber, message_id)
);

CREATE INDEX inbox_message_handled ON inbox_message (handled_at);

CREATE TABLE inbox_watermark (
    subscriber TEXT NOT NULL,
    aggregate_type TEXT NOT NULL,
    aggregate_id TEXT NOT NULL,
    epoch INTEGER NOT NULL,
    aggregate_version BIGINT NOT NULL,
    event_index INTEGER NOT NULL,
    handled_at DATETIME NOT NULL,
    PRIMARY KEY (subscriber, aggregate_type, aggregate_id)
);

CREATE TABLE outbox_archive (
    id INTEGER NOT NULL,
    message_id TEXT NOT NULL,
    aggregate_type TEXT NOT NULL,
    aggregate_id TEXT NOT NULL,
    aggregate_version BIGINT,
    event_index INTEGER NOT NULL,
    event_type TEXT NOT NULL,
    event_version INTEGER NOT NULL,
    payload TEXT NOT NULL,
    headers TEXT NOT NULL,
    status TEXT NOT NULL,
    attempts INTEGER NOT NULL,
    failures INTEGER NOT NULL,
    last_error TEXT,
    created_at DATETIME NOT NULL,
    sent_at DATETIME,
    receipt TEXT,
    PRIMARY KEY (message_id, id)
);

CREATE INDEX outbox_archive_aggregate ON outbox_archive (aggregate_type, aggregate_id, id);

CREATE INDEX outbox_archive_ended ON outbox_archive (sent_at);

CREATE TABLE outbox_destination (
    outbox TEXT NOT NULL,
    destination TEXT NOT NULL,
    consumer_group TEXT,
    PRIMARY KEY (outbox)
);

CREATE TABLE outbox_format (
    outbox TEXT NOT NULL,
    stored_format INTEGER NOT NULL,
    PRIMARY KEY (outbox)
);

CREATE TABLE outbox_message (
    id INTEGER NOT NULL PRIMARY KEY AUTOINCREMENT,
    message_id TEXT NOT NULL,
    aggregate_type TEXT NOT NULL,
    aggregate_id TEXT NOT NULL,
    aggregate_version BIGINT,
    event_index INTEGER NOT NULL,
    event_type TEXT NOT NULL,
    event_version INTEGER NOT NULL,
    payload TEXT NOT NULL,
    headers TEXT NOT NULL,
    status TEXT NOT NULL,
    attempts INTEGER NOT NULL,
    failures INTEGER NOT NULL,
    due_at DATETIME NOT NULL,
    claim_token TEXT,
    claimed_at DATETIME,
    last_error TEXT,
    created_at DATETIME NOT NULL,
    sent_at DATETIME,
    receipt TEXT,
    CONSTRAINT outbox_message_message_id UNIQUE (message_id),
    CONSTRAINT outbox_message_status CHECK (status IN ('PENDING', 'PROCESSING', 'SENT', 'FAILED', 'SKIPPED'))
);

CREATE INDEX outbox_message_due ON outbox_message (due_at, id) WHERE status IN ('PENDING', 'PROCESSING');

CREATE INDEX outbox_message_ended ON outbox_message (sent_at) WHERE sent_at IS NOT NULL;

CREATE INDEX outbox_message_failed ON outbox_message (id) WHERE status = 'FAILED';

CREATE INDEX outbox_message_hindered ON outbox_message (aggregate_type, aggregate_id, id) WHERE status NOT IN ('SENT', 'SKIPPED') AND (status <> 'PENDING' OR failures > 0 OR claim_token IS NOT NULL);

CREATE INDEX outbox_message_unsent ON outbox_message (aggregate_type, aggregate_id, id) WHERE status NOT IN ('SENT', 'SKIPPED');

CREATE TABLE outbox_topic (
    id TEXT NOT NULL,
    outbox TEXT NOT NULL,
    aggregate_type TEXT NOT NULL,
    event_type TEXT NOT NULL,
    destination TEXT NOT NULL,
    topic TEXT,
    PRIMARY KEY (id)
);
