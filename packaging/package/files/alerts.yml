# Alert rules for vmctl. In prometheus.yml:
#   rule_files: [/usr/share/vmctl/prometheus/alerts.yml]
# The rules expect a job named vmctl that scrapes every node. Runbook: /usr/share/doc/vmctl/docs/reference/alarms.md.
groups:
  - name: vmctl
    rules:
      - alert: VmctlNodeAway
        expr: up{job="vmctl"} == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is unreachable"
          description: Its protected guests fail over to the hosts of their replicas. See peer-lost in alarms.md.
      - alert: VmctlAlarm
        expr: vmctl_alarm_start_time_seconds
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.kind }} {{ $labels.vm }}"
          description: "See {{ $labels.kind }} in alarms.md."
      - alert: VmctlGuestDown
        expr: vmctl_guest_wanted == 1 and on (instance, vm) vmctl_guest_up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.vm }} should be running, but is down"
          description: "`vmctl ha why {{ $labels.vm }}` has the reason."
      - alert: VmctlGuestUnprotected
        expr: vmctl_guest_protected == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.vm }} could not fail over if its host died"
          description: "`vmctl status` has the reason. See unprotected in alarms.md."
      - alert: VmctlBackupUntried
        expr: time() - vmctl_guest_tried_backup_time_seconds > 14 * 86400 or vmctl_guest_tried_backup_works == 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.vm }} has no backup from the last two weeks that passed a restore test"
          description: "Test the newest backup with `vmctl backup test {{ $labels.vm }}`."
      - alert: VmctlDiskFillsUp
        expr: predict_linear(vmctl_host_disk_free_bytes[6h], 2 * 86400) < 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: guest storage will be full within two days"
          description: See disk-low in alarms.md.
      - alert: VmctlMemoryShort
        expr: vmctl_host_memory_pressure_ratio > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is under memory pressure"
          description: Migrate a guest to another host with `vmctl migrate`, or give guests less memory.
