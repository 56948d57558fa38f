# Run with: promtool test rules tests/deploy/rules/alerts.test.yml
rule_files: [../../../deploy/alerts.yml]
evaluation_interval: 5m
tests:
  - name: the server disappears
    interval: 5m
    input_series:
      - {series: 'foedus_build_info', values: 1x6 stale}
    alert_rule_test:
      - {alertname: FoedusServerDown, eval_time: 30m, exp_alerts: []}
      - alertname: FoedusServerDown
        eval_time: 45m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: No foedus server has been scraped for five minutes.
              action: Check the service's log and restart it. Unfinished runs resume automatically.

  - name: three rounds fail among many that commit
    interval: 5m
    input_series:
      - {series: 'foedus_rounds_total{outcome="failed"}', values: 0x12 1 1 2 2 3x24}
      - {series: 'foedus_rounds_total{outcome="committed"}', values: 0+5x40}
    alert_rule_test:
      - {alertname: FoedusRoundsFail, eval_time: 70m, exp_alerts: []}
      - alertname: FoedusRoundsFail
        eval_time: 90m
        exp_alerts:
          - exp_labels: {severity: warning, outcome: failed}
            exp_annotations:
              summary: 3 rounds have failed within an hour.
              action: Check the last round in 'foedus run show'. Usually too few sites respond or the deadline is too short.
      - {alertname: FoedusRoundsFail, eval_time: 3h, exp_alerts: []}

  - name: rejections rise from a tenth to a half
    interval: 5m
    input_series:
      - {series: 'foedus_updates_total{verdict="accepted"}', values: 0+9x48}
      - {series: 'foedus_updates_total{verdict="rejected"}', values: 0+1x24 33+9x23}
    alert_rule_test:
      - {alertname: FoedusUpdatesRejected, eval_time: 2h, exp_alerts: []}
      - alertname: FoedusUpdatesRejected
        eval_time: 3h
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: More than a fifth of the updates were rejected within an hour.
              action: Look up the error code from the reason label in docs/reference/errors.md.

  - name: one site is rejected
    interval: 5m
    input_series:
      - {series: 'foedus_site_rejection_rate{site="anna"}', values: 0.9x12}
      - {series: 'foedus_site_rejection_rate{site="ben"}', values: 0.1x12}
      - {series: 'foedus_site_rejection_rate{site="cleo"}', values: 0.1x12}
    alert_rule_test:
      - {alertname: FoedusSiteRejected, eval_time: 10m, exp_alerts: []}
      - alertname: FoedusSiteRejected
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, site: anna}
            exp_annotations:
              summary: The rejection rate of site anna is above 80% and more than twice the average.
              action: Check its scores in 'foedus run report'. Ask its administrator to check data and task, or suspend it.

  - name: all sites are rejected alike
    interval: 5m
    input_series:
      - {series: 'foedus_site_rejection_rate{site="anna"}', values: 0.9x12}
      - {series: 'foedus_site_rejection_rate{site="ben"}', values: 0.9x12}
    alert_rule_test:
      - {alertname: FoedusSiteRejected, eval_time: 30m, exp_alerts: []}

  - name: one site falls silent
    interval: 5m
    input_series:
      - {series: 'foedus_site_last_seen_timestamp_seconds{site="anna"}', values: 0x24}
      - {series: 'foedus_site_last_seen_timestamp_seconds{site="ben"}', values: 0+300x24}
    alert_rule_test:
      - {alertname: FoedusSiteSilent, eval_time: 1h, exp_alerts: []}
      - alertname: FoedusSiteSilent
        eval_time: 90m
        exp_alerts:
          - exp_labels: {severity: warning, site: anna}
            exp_annotations:
              summary: Site anna has not been seen for an hour.
              action: Ask its administrator to run 'foedus site doctor'.

  - name: one certificate has 25 hours left
    interval: 5m
    input_series:
      - {series: 'foedus_certificate_expiry_timestamp_seconds{site="anna"}', values: 90000x36}
      - {series: 'foedus_certificate_expiry_timestamp_seconds{site="ben"}', values: 900000x36}
    alert_rule_test:
      - {alertname: FoedusCertificateEndsSoon, eval_time: 1h, exp_alerts: []}
      - alertname: FoedusCertificateEndsSoon
        eval_time: 3h
        exp_alerts:
          - exp_labels: {severity: critical, site: anna}
            exp_annotations:
              summary: The certificate of anna was not renewed and expires within a day.
              action: Check that the site is running and its clock is correct. After expiry its renewal needs approval.

  - name: two sites wait for approval
    interval: 5m
    input_series:
      - {series: 'foedus_sites{state="pending"}', values: 2x300}
      - {series: 'foedus_sites{state="active"}', values: 5x300}
    alert_rule_test:
      - {alertname: FoedusSitesPending, eval_time: 23h, exp_alerts: []}
      - alertname: FoedusSitesPending
        eval_time: 25h
        exp_alerts:
          - exp_labels: {severity: info, state: pending}
            exp_annotations:
              summary: 2 sites have waited for approval for a day.
              action: Verify the key fingerprint out of band, then approve or revoke the site.

  - name: rounds wait 80% of the time for one site and 30% for another, until the run ends
    interval: 5m
    input_series:
      - {series: 'foedus_site_straggler_seconds_total{site="anna"}', values: 0+240x24 5760x24}
      - {series: 'foedus_site_straggler_seconds_total{site="ben"}', values: 0+90x48}
    alert_rule_test:
      - {alertname: FoedusSiteStraggles, eval_time: 30m, exp_alerts: []}
      - alertname: FoedusSiteStraggles
        eval_time: 2h
        exp_alerts:
          - exp_labels: {severity: info, site: anna}
            exp_annotations:
              summary: Rounds spent more than half of the last hour waiting for site anna.
              action: See 'foedus run show'. For a slow site, train for a fixed number of steps or lower cohort.quorum.
      - {alertname: FoedusSiteStraggles, eval_time: 3h, exp_alerts: []}

  - name: the server restarts during a mild delay
    interval: 5m
    input_series:
      - {series: 'foedus_site_straggler_seconds_total{site="anna"}', values: 9000+90x12 0+90x12}
    alert_rule_test:
      - {alertname: FoedusSiteStraggles, eval_time: 90m, exp_alerts: []}

  - name: one site misses four rounds in five, and another one in five
    interval: 5m
    input_series:
      - {series: 'foedus_site_missed_updates_total{site="anna"}', values: 0+4x24}
      - {series: 'foedus_site_missed_updates_total{site="ben"}', values: 0+1x24}
      - {series: 'foedus_rounds_total{outcome="committed"}', values: 0+5x24}
      - {series: 'foedus_rounds_total{outcome="failed"}', values: 0x24}
    alert_rule_test:
      - {alertname: FoedusSiteMissesRounds, eval_time: 10m, exp_alerts: []}
      - alertname: FoedusSiteMissesRounds
        eval_time: 2h
        exp_alerts:
          - exp_labels: {severity: warning, site: anna}
            exp_annotations:
              summary: More than half of the rounds of the last six hours closed before site anna responded.
              action: The model learns little from this site. Raise cohort.round_seconds or cohort.straggler_factor.

  - name: a site misses the only round
    interval: 5m
    input_series:
      - {series: 'foedus_site_missed_updates_total{site="anna"}', values: 0x12 1x12}
      - {series: 'foedus_rounds_total{outcome="committed"}', values: 0x12 1x12}
    alert_rule_test:
      - {alertname: FoedusSiteMissesRounds, eval_time: 2h, exp_alerts: []}

  - name: a link falls from 100 to 5 Mbit/s and recovers, beside a steadily slow one and one that stays fast
    interval: 5m
    input_series:
      - {series: 'foedus_site_link_bytes_per_second{site="anna",direction="up"}', values: 12500000+1x48 625000+1x12 12500000+1x12}
      - {series: 'foedus_site_link_bytes_per_second{site="ben",direction="up"}', values: 625000+1x74}
      - {series: 'foedus_site_link_bytes_per_second{site="cleo",direction="up"}', values: 1000000000+1x48 100000000+1x25}
    alert_rule_test:
      - {alertname: FoedusLinkSlow, eval_time: 4h, exp_alerts: []}
      - alertname: FoedusLinkSlow
        eval_time: 270m
        exp_alerts:
          - exp_labels: {severity: warning, site: anna, direction: up}
            exp_annotations:
              summary: The uplink of site anna is below a quarter of its daily median.
              action: Ask its administrator to check the network, or compress the updates.
      - {alertname: FoedusLinkSlow, eval_time: 6h, exp_alerts: []}

  - name: the last transfer of a run was slow
    interval: 5m
    input_series:
      - {series: 'foedus_site_link_bytes_per_second{site="anna",direction="up"}', values: 12500000+1x48 625000x24}
    alert_rule_test:
      - {alertname: FoedusLinkSlow, eval_time: 6h, exp_alerts: []}
