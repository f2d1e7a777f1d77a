# For `promtool test rules`. Each alert is checked just before it fires and once it has fired.
rule_files: [../../../adapters/pragmatic_ddd_prometheus/alerts.yml]
evaluation_interval: 1m
tests:
  - name: the backlog of two relays is not added up, and excludes dead letters
    interval: 1m
    input_series:
      - series: pragmatic_ddd_outbox_backlog{job="shop", instance="a", outbox="default", state="pending"}
        values: 800x9 801x9
      - series: pragmatic_ddd_outbox_backlog{job="shop", instance="a", outbox="default", state="processing"}
        values: 200x19
      - series: pragmatic_ddd_outbox_backlog{job="shop", instance="b", outbox="default", state="pending"}
        values: 900x19
      - series: pragmatic_ddd_outbox_backlog{job="shop", instance="a", outbox="default", state="failed"}
        values: 0 2x18
    alert_rule_test:
      - {alertname: OutboxBacklogHigh, eval_time: 14m}
      - alertname: OutboxBacklogHigh
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: shop, outbox: default, severity: warning}
            exp_annotations:
              summary: 1001 events are waiting in the outbox of shop (outbox default)
              runbook_url: docs/how-to/runbook.md#backlog
      - {alertname: OutboxDeadLetters, eval_time: 0m}
      - alertname: OutboxDeadLetters
        eval_time: 1m
        exp_alerts:
          - exp_labels: {job: shop, outbox: default, severity: critical}
            exp_annotations:
              summary: 2 FAILED event(s) of shop (outbox default) block their aggregates
              runbook_url: docs/how-to/runbook.md#dead-letters

  - name: an event has been failing for 30 minutes, in the outbox and in a subscriber
    interval: 1m
    input_series:
      - series: pragmatic_ddd_outbox_oldest_failing_age_seconds{job="shop", outbox="default"}
        values: 0+60x30 0
      - series: pragmatic_ddd_subscriber_oldest_failing_age_seconds{job="shop", outbox="default", group="store", subscriber="ship"}
        values: 0+60x30 0
    alert_rule_test:
      - {alertname: OutboxEventFailing, eval_time: 29m}
      - {alertname: SubscriberEventFailing, eval_time: 29m}
      - alertname: OutboxEventFailing
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: shop, outbox: default, severity: critical}
            exp_annotations:
              summary: A failing event of shop (outbox default) has been unsent for 30m 0s
              runbook_url: docs/how-to/runbook.md#failing-sends
      - alertname: SubscriberEventFailing
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: shop, outbox: default, group: store, subscriber: ship, severity: critical}
            exp_annotations:
              summary: An event has been failing for 30m 0s in subscriber ship of shop (outbox default)
              runbook_url: docs/how-to/runbook.md#failing-event
      - {alertname: OutboxEventFailing, eval_time: 31m}
      - {alertname: SubscriberEventFailing, eval_time: 31m}

  - name: the oldest event passes five minutes
    interval: 1m
    input_series:
      - series: pragmatic_ddd_outbox_oldest_unsent_age_seconds{job="shop", outbox="default"}
        values: 0+60x10
    alert_rule_test:
      - {alertname: OutboxOldestUnsentTooOld, eval_time: 5m}
      - alertname: OutboxOldestUnsentTooOld
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: shop, outbox: default, severity: warning}
            exp_annotations:
              summary: An event of shop (outbox default) has been unsent for 6m 0s
              runbook_url: docs/how-to/runbook.md#backlog

  - name: a stopped connector alerts after five minutes; one that commits once a minute does not
    interval: 1m
    input_series:
      - series: pragmatic_ddd_outbox_cdc_lag_seconds{job="shop", instance="a", outbox="default"}
        values: 0+60x10
      - series: pragmatic_ddd_outbox_cdc_lag_seconds{job="shop", instance="b", outbox="default"}
        values: 0+55x10
      - series: pragmatic_ddd_outbox_cdc_lag_seconds{job="good", instance="a", outbox="default"}
        values: 65x10
    alert_rule_test:
      - {alertname: OutboxCdcLag, eval_time: 5m}
      - alertname: OutboxCdcLag
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: shop, outbox: default, severity: critical}
            exp_annotations:
              summary: An event of shop (outbox default) has been unconfirmed for 6m 0s
              runbook_url: docs/how-to/runbook.md#connector-lag

  - name: a skipped event alerts for 15 minutes
    interval: 1m
    input_series:
      - {series: 'pragmatic_ddd_outbox_cdc_skipped_total{job="shop"}', values: 0x4 3x30}
      - {series: 'pragmatic_ddd_outbox_cdc_skipped_total{job="good"}', values: 0x35}
    alert_rule_test:
      - {alertname: OutboxCdcSkipped, eval_time: 4m}
      - alertname: OutboxCdcSkipped
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: shop, severity: critical}
            exp_annotations:
              summary: The connector of shop skipped events, which were sent again out of order
              runbook_url: docs/how-to/runbook.md#skipped-events
      - {alertname: OutboxCdcSkipped, eval_time: 25m}

  - name: 98% of sends succeed; 99.5%, a short outage and an idle service do not alert
    interval: 1m
    input_series:
      - {series: 'pragmatic_ddd_sends_total{job="shop", result="success"}', values: 0+98x20}
      - {series: 'pragmatic_ddd_sends_total{job="shop", result="failure"}', values: 0+2x20}
      - {series: 'pragmatic_ddd_sends_total{job="good", result="success"}', values: 0+199x20}
      - {series: 'pragmatic_ddd_sends_total{job="good", result="failure"}', values: 0+1x20}
      - {series: 'pragmatic_ddd_sends_total{job="short", result="success"}', values: 0+10x20}
      - {series: 'pragmatic_ddd_sends_total{job="short", result="failure"}', values: 0 50x19}
      - {series: 'pragmatic_ddd_sends_total{job="idle", result="success"}', values: 5x20}
      - {series: 'pragmatic_ddd_sends_total{job="idle", result="failure"}', values: 5x20}
    alert_rule_test:
      - {alertname: OutboxSendSuccessLow, eval_time: 10m}
      - alertname: OutboxSendSuccessLow
        eval_time: 11m
        exp_alerts:
          - exp_labels: {job: shop, severity: critical}
            exp_annotations:
              summary: Only 98% of the sends of shop succeed
              runbook_url: docs/how-to/runbook.md#failing-sends

  - name: a consumer dead letter alerts for 15 minutes, also as the first value of its series
    interval: 1m
    input_series:
      - {series: 'pragmatic_ddd_consumer_dead_letters_total{job="shop", subscriber="old"}', values: 0x19 1x30}
      - {series: 'pragmatic_ddd_consumer_dead_letters_total{job="shop", subscriber="new"}', values: _x20 1x30}
    alert_rule_test:
      - {alertname: ConsumerDeadLetters, eval_time: 19m}
      - alertname: ConsumerDeadLetters
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: shop, subscriber: old, severity: critical}
            exp_annotations:
              summary: Subscriber old of shop has dead-lettered an event
              runbook_url: docs/how-to/runbook.md#dead-letters
          - exp_labels: {job: shop, subscriber: new, severity: critical}
            exp_annotations:
              summary: Subscriber new of shop has dead-lettered an event
              runbook_url: docs/how-to/runbook.md#dead-letters
      - {alertname: ConsumerDeadLetters, eval_time: 36m}

  - name: one relay stalls, one is replaced, and one job loses its only relay
    interval: 1m
    input_series:
      - series: pragmatic_ddd_relay_last_round_timestamp_seconds{job="shop", instance="a", outbox="default"}
        values: 0+60x5 300x10
      - series: pragmatic_ddd_relay_last_round_timestamp_seconds{job="shop", instance="b", outbox="default"}
        values: 0 60 stale
      - series: pragmatic_ddd_relay_last_round_timestamp_seconds{job="mail", instance="c", outbox="default"}
        values: 0+60x5 stale
    alert_rule_test:
      - {alertname: OutboxRelayStalled, eval_time: 8m}
      - alertname: OutboxRelayStalled
        eval_time: 9m
        exp_alerts:
          - exp_labels: {job: shop, instance: a, outbox: default, severity: critical}
            exp_annotations:
              summary: The relay on a (outbox default) has finished no round for 4m 0s
              runbook_url: docs/how-to/runbook.md#stalled-or-absent-relay
      - {alertname: OutboxRelayAbsent, eval_time: 8m}
      - alertname: OutboxRelayAbsent
        eval_time: 9m
        exp_alerts:
          - exp_labels: {job: mail, outbox: default, severity: critical}
            exp_annotations:
              summary: No relay reports metrics for mail (outbox default)
              runbook_url: docs/how-to/runbook.md#stalled-or-absent-relay

  - name: one consumer keeps retrying, and another recovers after half a minute
    interval: 30s
    input_series:
      - series: pragmatic_ddd_consumer_stalled_seconds_total{job="shop", instance="a", group="billing", reason="retry"}
        values: 0x4 30+30x9 300x10
      - series: pragmatic_ddd_consumer_stalled_seconds_total{job="shop", instance="a", group="mail", reason="retry"}
        values: 0x4 30x20
    alert_rule_test:
      - {alertname: ConsumerStalled, eval_time: 4m}
      - alertname: ConsumerStalled
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: shop, group: billing, reason: retry, severity: warning}
            exp_annotations:
              summary: "Consumer group billing of shop is stalled: retry"
              runbook_url: docs/how-to/runbook.md#stalled-consumer
      - {alertname: ConsumerStalled, eval_time: 9m}

  - name: a durable dead letter alerts until it is resolved, and two processes do not double it
    interval: 1m
    input_series:
      - series: pragmatic_ddd_subscriber_backlog{job="shop", instance="a", outbox="default", group="store", subscriber="ship", state="failed"}
        values: 0 2x29 0
      - series: pragmatic_ddd_subscriber_backlog{job="shop", instance="b", outbox="default", group="store", subscriber="ship", state="failed"}
        values: 0 2x29 0
      - series: pragmatic_ddd_subscriber_backlog{job="shop", instance="a", outbox="default", group="store", subscriber="ship", state="retrying"}
        values: 9x31
    alert_rule_test:
      - {alertname: SubscriberDeadLetters, eval_time: 0m}
      - alertname: SubscriberDeadLetters
        eval_time: 1m
        exp_alerts:
          - exp_labels: {job: shop, outbox: default, group: store, subscriber: ship, severity: critical}
            exp_annotations:
              summary: 2 dead letter(s) of subscriber ship of shop (outbox default) need a replay or skip
              runbook_url: docs/how-to/runbook.md#subscriber-dead-letters
      - {alertname: SubscriberDeadLetters, eval_time: 31m}

  - name: each subscriber alert fires once, and names the one of two shards that has the problem
    interval: 1m
    input_series:
      - series: pragmatic_ddd_subscriber_backlog{job="shop", instance="a", outbox="eu", group="store", subscriber="ship", state="failed"}
        values: 2x6
      - series: pragmatic_ddd_subscriber_backlog{job="shop", instance="a", outbox="us", group="store", subscriber="ship", state="failed"}
        values: 0x6
      - series: pragmatic_ddd_subscriber_consecutive_failures{job="shop", instance="a", outbox="eu", group="store", subscriber="ship"}
        values: 20x6
      - series: pragmatic_ddd_subscriber_consecutive_failures{job="shop", instance="a", outbox="us", group="store", subscriber="ship"}
        values: 0x6
      - series: pragmatic_ddd_subscriber_oldest_pending_age_seconds{job="shop", instance="a", outbox="eu", group="store", subscriber="ship"}
        values: 360x6
      - series: pragmatic_ddd_subscriber_oldest_pending_age_seconds{job="shop", instance="a", outbox="us", group="store", subscriber="ship"}
        values: 0x6
      - series: pragmatic_ddd_subscriber_paused{job="shop", instance="a", outbox="eu", group="store", subscriber="ship"}
        values: 1x6
      - series: pragmatic_ddd_subscriber_paused{job="shop", instance="a", outbox="us", group="store", subscriber="ship"}
        values: 0x6
    alert_rule_test:
      - alertname: SubscriberDeadLetters
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: shop, outbox: eu, group: store, subscriber: ship, severity: critical}
            exp_annotations:
              summary: 2 dead letter(s) of subscriber ship of shop (outbox eu) need a replay or skip
              runbook_url: docs/how-to/runbook.md#subscriber-dead-letters
      - alertname: SubscriberKeepsFailing
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: shop, outbox: eu, group: store, subscriber: ship, severity: critical}
            exp_annotations:
              summary: Subscriber ship of shop (outbox eu) has failed 20 times in a row
              runbook_url: docs/how-to/runbook.md#failing-subscriber
      - alertname: SubscriberBacklogOld
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: shop, outbox: eu, group: store, subscriber: ship, severity: warning}
            exp_annotations:
              summary: An event has waited 6m 0s for subscriber ship of shop (outbox eu)
              runbook_url: docs/how-to/runbook.md#subscriber-backlog
      - alertname: SubscriberPaused
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: shop, outbox: eu, group: store, subscriber: ship, severity: warning}
            exp_annotations:
              summary: Subscriber ship of shop (outbox eu) is paused
              runbook_url: docs/how-to/runbook.md#paused-subscriber

  - name: one subscriber fails until it is fixed, one recovers soon, and one stays below the threshold
    interval: 1m
    input_series:
      - series: pragmatic_ddd_subscriber_consecutive_failures{job="shop", instance="a", outbox="default", group="store", subscriber="prices"}
        values: 0 10+2x6 0
      - series: pragmatic_ddd_subscriber_consecutive_failures{job="shop", instance="b", outbox="default", group="store", subscriber="prices"}
        values: 0 10+2x6 0
      - series: pragmatic_ddd_subscriber_consecutive_failures{job="shop", instance="a", outbox="default", group="store", subscriber="stock"}
        values: 0 30 60 0x5
      - series: pragmatic_ddd_subscriber_consecutive_failures{job="shop", instance="a", outbox="default", group="store", subscriber="mail"}
        values: 9x8
    alert_rule_test:
      - {alertname: SubscriberKeepsFailing, eval_time: 5m}
      - alertname: SubscriberKeepsFailing
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: shop, outbox: default, group: store, subscriber: prices, severity: critical}
            exp_annotations:
              summary: Subscriber prices of shop (outbox default) has failed 20 times in a row
              runbook_url: docs/how-to/runbook.md#failing-subscriber
      - {alertname: SubscriberKeepsFailing, eval_time: 8m}

  - name: the oldest delivery passes five minutes, and then its subscriber is removed
    interval: 1m
    input_series:
      - series: pragmatic_ddd_subscriber_oldest_pending_age_seconds{job="shop", instance="a", outbox="default", group="store", subscriber="ship"}
        values: 0+60x7 stale
      - series: pragmatic_ddd_subscriber_oldest_pending_age_seconds{job="shop", instance="b", outbox="default", group="store", subscriber="ship"}
        values: 0+60x7 stale
    alert_rule_test:
      - {alertname: SubscriberBacklogOld, eval_time: 5m}
      - alertname: SubscriberBacklogOld
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: shop, outbox: default, group: store, subscriber: ship, severity: warning}
            exp_annotations:
              summary: An event has waited 6m 0s for subscriber ship of shop (outbox default)
              runbook_url: docs/how-to/runbook.md#subscriber-backlog
      - {alertname: SubscriberBacklogOld, eval_time: 8m}

  - name: one subscriber stays paused, and another pauses briefly
    interval: 1m
    input_series:
      - series: pragmatic_ddd_subscriber_paused{job="shop", instance="a", outbox="default", group="store", subscriber="ship"}
        values: 0 1x6 0
      - series: pragmatic_ddd_subscriber_paused{job="shop", instance="a", outbox="default", group="store", subscriber="mail"}
        values: 0 1 1 0 1x3 0
    alert_rule_test:
      - {alertname: SubscriberPaused, eval_time: 5m}
      - alertname: SubscriberPaused
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: shop, outbox: default, group: store, subscriber: ship, severity: warning}
            exp_annotations:
              summary: Subscriber ship of shop (outbox default) is paused
              runbook_url: docs/how-to/runbook.md#paused-subscriber
      - {alertname: SubscriberPaused, eval_time: 8m}

  - name: two processes report an overdue timer until it fires
    interval: 1m
    input_series:
      - series: pragmatic_ddd_timer_oldest_overdue_age_seconds{job="shop", instance="a", outbox="default"}
        values: 0+60x7 0
      - series: pragmatic_ddd_timer_oldest_overdue_age_seconds{job="shop", instance="b", outbox="default"}
        values: 0+60x7 0
    alert_rule_test:
      - {alertname: TimersOverdue, eval_time: 5m}
      - alertname: TimersOverdue
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: shop, outbox: default, severity: warning}
            exp_annotations:
              summary: A timer of shop (outbox default) is overdue by 6m 0s
              runbook_url: docs/how-to/runbook.md#overdue-timers
      - {alertname: TimersOverdue, eval_time: 8m}

  - name: no relay has ever run
    interval: 1m
    alert_rule_test:
      - {alertname: OutboxRelayAbsent, eval_time: 2m}
      - alertname: OutboxRelayAbsent
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: No relay reports metrics
              runbook_url: docs/how-to/runbook.md#stalled-or-absent-relay
