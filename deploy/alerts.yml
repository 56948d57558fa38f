# Prometheus alerting rules for the server. See docs/operations/monitoring.md and docs/reference/metrics.md.
groups:
  - name: foedus
    rules:
      - alert: FoedusServerDown
        expr: absent(foedus_build_info)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: No foedus server has been scraped for five minutes.
          action: Check the service's log and restart it. Unfinished runs resume automatically.

      - alert: FoedusRoundsFail
        expr: increase(foedus_rounds_total{outcome="failed"}[1h]) > 2
        labels: {severity: warning}
        annotations:
          summary: '{{ printf "%.0f" $value }} rounds have failed within an hour.'
          action: Check the last round in 'foedus run show'. Usually too few sites respond or the deadline is too short.

      - alert: FoedusUpdatesRejected
        expr: >-
          sum(increase(foedus_updates_total{verdict="rejected"}[1h]))
          / sum(increase(foedus_updates_total[1h])) > 0.2
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: More than a fifth of the updates were rejected within an hour.
          action: Look up the error code from the reason label in docs/reference/errors.md.

      - alert: FoedusSiteRejected
        expr: >-
          foedus_site_rejection_rate > 0.8
          and foedus_site_rejection_rate > 2 * scalar(avg(foedus_site_rejection_rate))
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The rejection rate of site {{ $labels.site }} is above 80% and more than twice the average."
          action: Check its scores in 'foedus run report'. Ask its administrator to check data and task, or suspend it.

      - alert: FoedusSiteSilent
        expr: time() - foedus_site_last_seen_timestamp_seconds > 3600
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Site {{ $labels.site }} has not been seen for an hour."
          action: Ask its administrator to run 'foedus site doctor'.

      - alert: FoedusCertificateEndsSoon
        expr: foedus_certificate_expiry_timestamp_seconds - time() < 86400
        for: 1h
        labels: {severity: critical}
        annotations:
          summary: "The certificate of {{ $labels.site }} was not renewed and expires within a day."
          action: Check that the site is running and its clock is correct. After expiry its renewal needs approval.

      - alert: FoedusSitesPending
        expr: foedus_sites{state="pending"} > 0
        for: 1d
        labels: {severity: info}
        annotations:
          summary: "{{ $value }} sites have waited for approval for a day."
          action: Verify the key fingerprint out of band, then approve or revoke the site.

      # A site that takes twice as long as the median site reaches 0.5 if rounds follow each other without a pause.
      - alert: FoedusSiteStraggles
        expr: rate(foedus_site_straggler_seconds_total[1h]) > 0.5
        for: 15m
        labels: {severity: info}
        annotations:
          summary: "Rounds spent more than half of the last hour waiting for site {{ $labels.site }}."
          action: See 'foedus run show'. For a slow site, train for a fixed number of steps or lower cohort.quorum.

      - alert: FoedusSiteMissesRounds
        expr: >-
          increase(foedus_site_missed_updates_total[6h]) > 2
          and increase(foedus_site_missed_updates_total[6h])
          / ignoring (site) group_left sum without (outcome) (increase(foedus_rounds_total[6h])) > 0.5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "More than half of the rounds of the last six hours closed before site {{ $labels.site }} responded."
          action: The model learns little from this site. Raise cohort.round_seconds or cohort.straggler_factor.

      # Links above 100 Mbit/s are exempt. The gauge keeps its value between transfers, so it must have changed recently.
      - alert: FoedusLinkSlow
        expr: >-
          foedus_site_link_bytes_per_second < quantile_over_time(0.5, foedus_site_link_bytes_per_second[1d]) / 4
          and foedus_site_link_bytes_per_second < 100e6 / 8
          and changes(foedus_site_link_bytes_per_second[1h]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.direction }}link of site {{ $labels.site }} is below a quarter of its daily median."
          action: Ask its administrator to check the network, or compress the updates.
