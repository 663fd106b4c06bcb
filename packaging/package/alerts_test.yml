rule_files: [files/alerts.yml]
evaluation_interval: 15s
tests:
  - interval: 15s
    input_series:
      - series: up{job="vmctl", instance="a:9743"}
        values: 1x8 0x20
      - series: vmctl_guest_protected{instance="b:9743", vm="till"}
        values: 1x8 0x60
      - series: vmctl_guest_wanted{instance="b:9743", vm="till"}
        values: 1x80
      - series: vmctl_guest_up{instance="b:9743", vm="till"}
        values: 1x80
      - series: vmctl_guest_wanted{instance="b:9743", vm="shop"}
        values: 1x80
      - series: vmctl_guest_up{instance="b:9743", vm="shop"}
        values: 0x80
    alert_rule_test:
      - eval_time: 1m
        alertname: VmctlNodeAway
        exp_alerts: []
      - eval_time: 3m
        alertname: VmctlNodeAway
        exp_alerts:
          - exp_labels: {severity: critical, job: vmctl, instance: "a:9743"}
            exp_annotations:
              summary: "a:9743 is unreachable"
              description: Its protected guests fail over to the hosts of their replicas. See peer-lost in alarms.md.
      - eval_time: 5m
        alertname: VmctlGuestUnprotected
        exp_alerts: []
      - eval_time: 8m
        alertname: VmctlGuestUnprotected
        exp_alerts:
          - exp_labels: {severity: warning, instance: "b:9743", vm: till}
            exp_annotations:
              summary: till could not fail over if its host died
              description: "`vmctl status` has the reason. See unprotected in alarms.md."
      - eval_time: 2m
        alertname: VmctlGuestDown
        exp_alerts:
          - exp_labels: {severity: critical, instance: "b:9743", vm: shop}
            exp_annotations:
              summary: shop should be running, but is down
              description: "`vmctl ha why shop` has the reason."
