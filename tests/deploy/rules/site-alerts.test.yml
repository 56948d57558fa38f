# Run with: promtool test rules tests/deploy/rules/site-alerts.test.yml
rule_files: [../../../deploy/site-alerts.yml]
evaluation_interval: 1m
tests:
  - name: the site disappears
    interval: 1m
    input_series:
      - {series: 'foedus_site_connected{site="anna"}', values: 1x30 stale}
    alert_rule_test:
      - {alertname: FoedusSiteDown, eval_time: 30m, exp_alerts: []}
      - alertname: FoedusSiteDown
        eval_time: 40m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: No foedus site has been scraped for five minutes.
              action: Check the service's log and restart it. Unfinished work resumes automatically.

  - name: a short and a long outage
    interval: 1m
    input_series:
      - {series: 'foedus_site_connected{site="anna"}', values: 0x10 1x10 0x30}
    alert_rule_test:
      - {alertname: FoedusSiteDisconnected, eval_time: 10m, exp_alerts: []}
      - alertname: FoedusSiteDisconnected
        eval_time: 45m
        exp_alerts:
          - exp_labels: {severity: warning, site: anna}
            exp_annotations:
              summary: Site anna has not reached the server for 15 minutes.
              action: Run 'foedus site doctor'.

  - name: a GPU is lost
    interval: 1m
    input_series:
      - {series: 'foedus_gpu_query_failed{site="anna"}', values: 0x20 1x10}
    alert_rule_test:
      - {alertname: FoedusGpuQueryFails, eval_time: 20m, exp_alerts: []}
      - alertname: FoedusGpuQueryFails
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, site: anna}
            exp_annotations:
              summary: The NVIDIA driver or a GPU of site anna returns errors.
              action: Look for gpu_metrics_failed in the site's log, and run nvidia-smi.

  - name: one of two GPUs fills up
    interval: 1m
    input_series:
      - {series: 'foedus_gpu_memory_used_bytes{site="anna",gpu="0"}', values: 70e9x60}
      - {series: 'foedus_gpu_memory_used_bytes{site="anna",gpu="1"}', values: 70e9x20 79e9x40}
      - {series: 'foedus_gpu_memory_total_bytes{site="anna",gpu="0"}', values: 80e9x60}
      - {series: 'foedus_gpu_memory_total_bytes{site="anna",gpu="1"}', values: 80e9x60}
    alert_rule_test:
      - {alertname: FoedusGpuMemoryFull, eval_time: 20m, exp_alerts: []}
      - alertname: FoedusGpuMemoryFull
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, site: anna, gpu: "1"}
            exp_annotations:
              summary: The memory of GPU 1 at site anna is more than 95% full.
              action: Stop other processes on this GPU, or train with smaller batches.

  - name: one site trains with an idle GPU, another uses one GPU of two, and a third does not train
    interval: 1m
    input_series:
      - {series: 'foedus_site_training{site="anna"}', values: 1x60}
      - {series: 'foedus_gpu_utilisation_ratio{site="anna",gpu="0"}', values: 0.02x60}
      - {series: 'foedus_site_training{site="ben"}', values: 1x60}
      - {series: 'foedus_gpu_utilisation_ratio{site="ben",gpu="0"}', values: 0.9x60}
      - {series: 'foedus_gpu_utilisation_ratio{site="ben",gpu="1"}', values: 0x60}
      - {series: 'foedus_site_training{site="cleo"}', values: 0x60}
      - {series: 'foedus_gpu_utilisation_ratio{site="cleo",gpu="0"}', values: 0x60}
    alert_rule_test:
      - {alertname: FoedusGpuIdle, eval_time: 10m, exp_alerts: []}
      - alertname: FoedusGpuIdle
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: info, site: anna}
            exp_annotations:
              summary: Site anna trains with a GPU utilisation below 10%.
              action: Run 'foedus site doctor' to see the task's device. If it is a GPU, speed up data loading.
