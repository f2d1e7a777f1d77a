CREATE TABLE durable_burst (
    consumer_group VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    subscriber VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    burst_size BIGINT NOT NULL,
    steady_interval_ns BIGINT NOT NULL,
    even_interval_ns BIGINT NOT NULL,
    steady_turn_at DATETIME(6) NOT NULL,
    even_turn_at DATETIME(6) NOT NULL,
    started_at DATETIME(6) NOT NULL,
    calls BIGINT NOT NULL,
    PRIMARY KEY (consumer_group, subscriber)
)ENGINE=InnoDB CHARSET=utf8mb4 COLLATE utf8mb4_bin;

CREATE TABLE durable_cancellation (
    message_id VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    outbox VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    name VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    aggregate_type VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    aggregate_id VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    event_type VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    kind VARCHAR(16) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    event_version INTEGER,
    payload LONGTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    headers LONGTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    cron LONGTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    timezone LONGTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    created_at DATETIME(6) NOT NULL,
    due_at DATETIME(6) NOT NULL,
    cancelled_at DATETIME(6) NOT NULL,
    note VARCHAR(4000) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    PRIMARY KEY (message_id)
)ENGINE=InnoDB CHARSET=utf8mb4 COLLATE utf8mb4_bin;

CREATE INDEX durable_cancellation_age ON durable_cancellation (outbox, cancelled_at);

CREATE INDEX durable_cancellation_aggregate ON durable_cancellation (aggregate_id);

CREATE TABLE durable_delivery (
    id BIGINT NOT NULL AUTO_INCREMENT,
    consumer_group VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    subscriber VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    message_id VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    aggregate_type VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    aggregate_id VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    aggregate_version BIGINT,
    event_type VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    event_index INTEGER NOT NULL,
    event_version INTEGER NOT NULL,
    payload LONGTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    headers LONGTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    topic LONGTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    queue_key VARCHAR(32) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    seq BIGINT,
    status VARCHAR(16) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    attempts INTEGER NOT NULL,
    failures INTEGER NOT NULL,
    takeovers INTEGER NOT NULL,
    is_started INTEGER NOT NULL,
    last_error VARCHAR(4000) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    traceback LONGTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    saga_key VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    created_at DATETIME(6) NOT NULL,
    due_at DATETIME(6) NOT NULL,
    status_at DATETIME(6) NOT NULL,
    PRIMARY KEY (id)
)ENGINE=InnoDB CHARSET=utf8mb4 COLLATE utf8mb4_bin;

CREATE UNIQUE INDEX durable_delivery_message ON durable_delivery (message_id, consumer_group, subscriber);

CREATE INDEX durable_delivery_queue ON durable_delivery (queue_key, seq);

CREATE INDEX durable_delivery_status ON durable_delivery (status, consumer_group, subscriber, status_at);

CREATE TABLE durable_position (
    consumer_group VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    topic VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    partition_name VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    epoch BIGINT NOT NULL,
    next_offset BIGINT NOT NULL,
    last_message_id VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    last_message_ms BIGINT,
    gap VARCHAR(4000) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    first_offset BIGINT,
    first_message_id VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    first_message_ms BIGINT,
    readers LONGTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    PRIMARY KEY (consumer_group, topic, partition_name)
)ENGINE=InnoDB CHARSET=utf8mb4 COLLATE utf8mb4_bin;

CREATE TABLE durable_queue (
    queue_key VARCHAR(32) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    consumer_group VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    subscriber VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    event_type VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    head BIGINT NOT NULL,
    tail BIGINT NOT NULL,
    claimed INTEGER NOT NULL,
    claim_token VARCHAR(64) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    due_at DATETIME(6),
    PRIMARY KEY (queue_key)
)ENGINE=InnoDB CHARSET=utf8mb4 COLLATE utf8mb4_bin;

CREATE INDEX durable_queue_due ON durable_queue (consumer_group, subscriber, due_at);

CREATE TABLE durable_rate_limit (
    consumer_group VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    subscriber VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    last_turn_at DATETIME(6) NOT NULL,
    PRIMARY KEY (consumer_group, subscriber)
)ENGINE=InnoDB CHARSET=utf8mb4 COLLATE utf8mb4_bin;

CREATE TABLE durable_read_model (
    consumer_group VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    subscriber VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    phase VARCHAR(16) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    is_rebuild INTEGER NOT NULL,
    is_partial INTEGER NOT NULL,
    events BIGINT NOT NULL,
    done BIGINT NOT NULL,
    event_types LONGTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    first_row_id BIGINT,
    first_message_id VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    claim_token VARCHAR(64) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    last_error VARCHAR(4000) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    due_at DATETIME(6) NOT NULL,
    phase_at DATETIME(6) NOT NULL,
    progress_at DATETIME(6) NOT NULL,
    PRIMARY KEY (consumer_group, subscriber)
)ENGINE=InnoDB CHARSET=utf8mb4 COLLATE utf8mb4_bin;

CREATE TABLE durable_removal (
    consumer_group VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    subscriber VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    event_type VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    removed_at DATETIME(6) NOT NULL,
    PRIMARY KEY (consumer_group, subscriber, event_type)
)ENGINE=InnoDB CHARSET=utf8mb4 COLLATE utf8mb4_bin;

CREATE TABLE durable_saga (
    owner_key VARCHAR(32) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    outbox VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    saga_type VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    saga_key VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    state_table VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    state_schema VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    status VARCHAR(16) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    correlation_id LONGTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    handled BIGINT NOT NULL,
    ignored BIGINT NOT NULL,
    early BIGINT NOT NULL,
    created_at DATETIME(6) NOT NULL,
    updated_at DATETIME(6) NOT NULL,
    status_at DATETIME(6) NOT NULL,
    PRIMARY KEY (owner_key)
)ENGINE=InnoDB CHARSET=utf8mb4 COLLATE utf8mb4_bin;

CREATE INDEX durable_saga_status ON durable_saga (outbox, saga_type, status, status_at);

CREATE TABLE durable_subscription (
    consumer_group VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    subscriber VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    event_type VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    delay_ms BIGINT NOT NULL,
    is_ordered INTEGER NOT NULL,
    is_paused INTEGER NOT NULL,
    depends_on LONGTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    probe_at DATETIME(6),
    pause_error VARCHAR(4000) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    served_at DATETIME(6) NOT NULL,
    PRIMARY KEY (consumer_group, subscriber, event_type)
)ENGINE=InnoDB CHARSET=utf8mb4 COLLATE utf8mb4_bin;

CREATE TABLE durable_timer (
    owner_key VARCHAR(32) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    name VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    outbox VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    kind VARCHAR(16) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    message_id VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    aggregate_type VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    aggregate_id VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    event_type VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    event_version INTEGER,
    payload LONGTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    headers LONGTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    cron LONGTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    timezone LONGTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    last_error VARCHAR(4000) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    created_at DATETIME(6) NOT NULL,
    due_at DATETIME(6) NOT NULL,
    fire_at DATETIME(6),
    PRIMARY KEY (owner_key, name)
)ENGINE=InnoDB CHARSET=utf8mb4 COLLATE utf8mb4_bin;

CREATE INDEX durable_timer_due ON durable_timer (kind, fire_at);

CREATE INDEX durable_timer_message ON durable_timer (message_id);

CREATE TABLE event_places (
    aggregate_type VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    aggregate_id VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    epoch INTEGER NOT NULL,
    aggregate_version BIGINT NOT NULL,
    event_index INTEGER NOT NULL,
    previous_version BIGINT,
    previous_index INTEGER,
    PRIMARY KEY (aggregate_type, aggregate_id)
)ENGINE=InnoDB CHARSET=utf8mb4 COLLATE utf8mb4_bin;

CREATE TABLE id_segment (
    sequence VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    last_id BIGINT NOT NULL,
    PRIMARY KEY (sequence)
)ENGINE=InnoDB CHARSET=utf8mb4 COLLATE utf8mb4_bin;

CREATE TABLE inbox_message (
    subscriber VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    message_id VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    handled_at DATETIME(6) NOT NULL,
    PRIMARY KEY (subscriber, message_id)
)ENGINE=InnoDB CHARSET=utf8mb4 COLLATE utf8mb4_bin;

CREATE INDEX inbox_message_handled ON inbox_message (handled_at);

CREATE TABLE inbox_watermark (
    subscriber VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    aggregate_type VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    aggregate_id VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    epoch INTEGER NOT NULL,
    aggregate_version BIGINT NOT NULL,
    event_index INTEGER NOT NULL,
    handled_at DATETIME(6) NOT NULL,
    PRIMARY KEY (subscriber, aggregate_type, aggregate_id)
)ENGINE=InnoDB CHARSET=utf8mb4 COLLATE utf8mb4_bin;

CREATE TABLE outbox_archive (
    id BIGINT NOT NULL,
    message_id VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    aggregate_type VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    aggregate_id VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    aggregate_version BIGINT,
    event_index INTEGER NOT NULL,
    event_type VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    event_version INTEGER NOT NULL,
    payload LONGTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    headers LONGTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    status VARCHAR(10) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    attempts INTEGER NOT NULL,
    failures INTEGER NOT NULL,
    last_error VARCHAR(4000) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    created_at DATETIME(6) NOT NULL,
    sent_at DATETIME(6),
    receipt VARCHAR(500) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    PRIMARY KEY (message_id, id)
)ENGINE=InnoDB CHARSET=utf8mb4 COLLATE utf8mb4_bin;

CREATE INDEX outbox_archive_aggregate ON outbox_archive (aggregate_type, aggregate_id, id);

CREATE INDEX outbox_archive_ended ON outbox_archive (sent_at);

CREATE TABLE outbox_destination (
    outbox VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    destination VARCHAR(700) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    consumer_group VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    PRIMARY KEY (outbox)
)ENGINE=InnoDB CHARSET=utf8mb4 COLLATE utf8mb4_bin;

CREATE TABLE outbox_format (
    outbox VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    stored_format INTEGER NOT NULL,
    PRIMARY KEY (outbox)
)ENGINE=InnoDB CHARSET=utf8mb4 COLLATE utf8mb4_bin;

CREATE TABLE outbox_message (
    id BIGINT NOT NULL AUTO_INCREMENT,
    message_id VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    aggregate_type VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    aggregate_id VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    aggregate_version BIGINT,
    event_index INTEGER NOT NULL,
    event_type VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    event_version INTEGER NOT NULL,
    payload LONGTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    headers LONGTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    status VARCHAR(10) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    attempts INTEGER NOT NULL,
    failures INTEGER NOT NULL,
    due_at DATETIME(6) NOT NULL,
    claim_token VARCHAR(64) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    claimed_at DATETIME(6),
    last_error VARCHAR(4000) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    created_at DATETIME(6) NOT NULL,
    sent_at DATETIME(6),
    receipt VARCHAR(500) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    PRIMARY KEY (id),
    CONSTRAINT outbox_message_message_id UNIQUE (message_id),
    CONSTRAINT outbox_message_status CHECK (status IN ('PENDING', 'PROCESSING', 'SENT', 'FAILED', 'SKIPPED'))
)ENGINE=InnoDB CHARSET=utf8mb4 COLLATE utf8mb4_bin;

CREATE INDEX outbox_message_ended ON outbox_message (sent_at);

ALTER TABLE outbox_message
  ADD COLUMN due_sort DATETIME(6) GENERATED ALWAYS AS (CASE WHEN status IN ('PENDING', 'PROCESSING') THEN due_at END) STORED,
  ADD COLUMN unsent TINYINT GENERATED ALWAYS AS (CASE WHEN status NOT IN ('SENT', 'SKIPPED') THEN 1 END) STORED,
  ADD COLUMN hindered TINYINT GENERATED ALWAYS AS (CASE WHEN status NOT IN ('SENT', 'SKIPPED') AND (status <> 'PENDING' OR failures > 0 OR claim_token IS NOT NULL) THEN 1 END) STORED,
  ADD KEY `outbox_message_due` (due_sort, id),
  ADD KEY `outbox_message_unsent` (unsent, aggregate_type, aggregate_id, id),
  ADD KEY `outbox_message_hindered` (hindered, aggregate_type, aggregate_id, id);

CREATE TABLE outbox_topic (
    id VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    outbox VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    aggregate_type VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    event_type VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    destination VARCHAR(700) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
    topic VARCHAR(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
    PRIMARY KEY (id)
)ENGINE=InnoDB CHARSET=utf8mb4 COLLATE utf8mb4_bin;
