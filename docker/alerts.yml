# Alert rules for one cluster, scraped as the job `tertulia`. They need no API key.
# `critical`: act now. `warning`: act today. docs/operations.md explains the steps.

groups:
  - name: tertulia
    rules:
      # One rule for both, so that it also fires for a node that starts and dies again and again.
      - alert: TertuliaNodeDown
        expr: up{job="tertulia"} == 0 or tertulia_ready == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} does not answer, or is not ready."
          next_step: Its /readyz says why it is not ready. If it does not answer, read its log and start it.

      - alert: TertuliaUnderReplicated
        expr: sum(tertulia_queues_under_replicated) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} queues have a replica that is away or behind."
          next_step: Find the node with `tertulia cluster status`; bring it back, or replace it. Stop no other node.

      - alert: TertuliaCopyingTakesLong
        expr: tertulia_streams_to_copy > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has been copying for an hour; {{ $value }} queues and topics are left."
          next_step: If the number does not fall, its /v1/cluster/workers says what is in the way.

      - alert: TertuliaDataDamaged
        expr: tertulia_metadata_damaged > 0 or tertulia_streams_damaged > 0 or tertulia_holes > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has found damaged data on its disk."
          next_step: Its log names what is damaged. A cluster copies that anew; check the disk, and replace it if it fails.

      - alert: TertuliaDiskLow
        expr: tertulia_store_low == 1 or predict_linear(tertulia_store_free_bytes[1h], 4 * 3600) < 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} is nearly full, or will be full in four hours."
          next_step: Find the queue that grows, and receive or purge its messages; or enlarge the disk.

      - alert: TertuliaDiskFull
        expr: tertulia_store_full == 1
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.instance }} is full: the node stores no new messages."
          next_step: Enlarge the disk, or receive or purge messages; both still work.

      # An hour suits queues that are worked off at once. A message that was delayed counts from its send, too.
      - alert: TertuliaOldMessages
        expr: max(tertulia_oldest_message_age_seconds) > 3600
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A message that was sent {{ $value | humanizeDuration }} ago is not acknowledged yet."
          next_step: Find its queue in the dashboard, and see whether its consumers run and keep up.

      # Compared with the earlier maximum, because the sum dips while a node takes over from another.
      - alert: TertuliaNewDeadLetters
        expr: |
          sum(tertulia_messages{state="dead"}) > max_over_time(sum(tertulia_messages{state="dead"})[10m:1m] offset 10m)
          or sum(increase(tertulia_messages_dead_total[10m])) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: Messages have died in the last ten minutes.
          next_step: "`tertulia queue list` shows where. Read why they died, mend the consumer, and redrive them."

      - alert: TertuliaManyErrors
        expr: |
          sum by (instance) (rate(tertulia_http_requests_total{route!~"/livez|/readyz|/metrics", status=~"5.."}[5m]))
          / sum by (instance) (rate(tertulia_http_requests_total{route!~"/livez|/readyz|/metrics"}[5m])) > 0.05
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} answers {{ $value | humanizePercentage }} of its requests with 5xx."
          next_step: Look for missing nodes and full disks with `tertulia cluster status`, then read the node's log.

      - alert: TertuliaCertificateExpires
        expr: tertulia_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }} ends in {{ $value | humanizeDuration }}."
          next_step: Renew the files at http.certificate_file and http.key_file. The node takes them up while it runs.

      - alert: TertuliaLogLinesDropped
        expr: increase(tertulia_log_lines_dropped_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} drops lines of its log, which may be audit lines."
          next_step: See why whatever reads its standard error is stuck or slow.

      - alert: TertuliaClockOff
        expr: tertulia_clock_ahead_seconds != 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The clock of {{ $labels.instance }} is {{ $value | humanizeDuration }} off the cluster's time."
          next_step: Check the time service (NTP) of all machines.
