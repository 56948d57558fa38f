# Prometheus alerting rules for a site. See docs/operations/monitoring.md and docs/reference/metrics.md.
groups:
  - name: foedus-site
    rules:
      - alert: FoedusSiteDown
        expr: absent(foedus_site_connected)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: No foedus site has been scraped for five minutes.
          action: Check the service's log and restart it. Unfinished work resumes automatically.

      - alert: FoedusSiteDisconnected
        expr: foedus_site_connected == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Site {{ $labels.site }} has not reached the server for 15 minutes."
          action: Run 'foedus site doctor'.

      - alert: FoedusGpuQueryFails
        expr: foedus_gpu_query_failed == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The NVIDIA driver or a GPU of site {{ $labels.site }} returns errors."
          action: Look for gpu_metrics_failed in the site's log, and run nvidia-smi.

      - alert: FoedusGpuMemoryFull
        expr: foedus_gpu_memory_used_bytes / foedus_gpu_memory_total_bytes > 0.95
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The memory of GPU {{ $labels.gpu }} at site {{ $labels.site }} is more than 95% full."
          action: Stop other processes on this GPU, or train with smaller batches.

      # Only the busiest GPU counts, because a task without a layout uses one. Pauses between rounds are left out.
      - alert: FoedusGpuIdle
        expr: >-
          avg_over_time((max without (gpu) (foedus_gpu_utilisation_ratio) and foedus_site_training == 1)[30m:1m]) < 0.1
          and avg_over_time(foedus_site_training[30m]) > 0.5
        for: 15m
        labels: {severity: info}
        annotations:
          summary: "Site {{ $labels.site }} trains with a GPU utilisation below 10%."
          action: Run 'foedus site doctor' to see the task's device. If it is a GPU, speed up data loading.
