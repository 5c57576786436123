# Alert rules for Prometheus (rule_files). The metrics come from `sealblk metrics`, scraped as job "sealblk", at least
# every two minutes, and in a cluster also from the port `metrics` of the CSI driver's controller.
# A rate needs two samples, so no rule looks back less than five minutes.
# docs/failures/alerts.md says what to do for each alert.
groups:
- name: sealblk
  rules:
  # A disk may have settings on several hosts. It is fine if one of them is its writer, or has its machine.
  - alert: SealblkDiskNotServed
    expr: >-
      (sealblk_volume_served == 0 and sealblk_volume_expected == 1)
      unless on (volume) sealblk_volume_writable
      unless on (volume, name) sealblk_volume_connected == 1
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: "No process serves {{ $labels.name }} on {{ $labels.instance }}"
      description: >-
        `systemctl status 'sealblk@*'` says why. If the disk is not needed, rename its file in /etc/sealblk/disks, and
        remove the sockets that its process has left.
  # A process on standby also waits for the place of views.
  - alert: SealblkProcessHangs
    expr: sealblk_volume_unanswered{reason="timeout"} unless on (volume) sealblk_volume_writable
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: "The process of {{ $labels.name }} on {{ $labels.instance }} does not answer"
      description: "It is stopped, or it waits for the host's disk: see its log, and `dmesg`."
  - alert: SealblkWritesWait
    expr: sealblk_volume_writable == 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "Writes to {{ $labels.name }} wait for copies"
      description: "On {{ $labels.instance }}, `sealblk disk list` has its socket, and `sealblk disk status SOCKET` says which."
  - alert: SealblkDiskHangs
    expr: >-
      sealblk_volume_requests_in_progress > 0
      and on (instance, volume, name)
      sum by (instance, volume, name) (irate(sealblk_volume_request_duration_seconds_count[5m])) == 0
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.name }} has answered no request for two minutes"
      description: "The host's disk is full or hangs, or copies do not answer: see the log of `sealblk serve`."
  - alert: SealblkRequestsFail
    expr: increase(sealblk_volume_failed_requests_total[5m]) > 0
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.name }}: {{ $labels.operation }} requests fail"
      description: "The guest gets I/O errors. The log of `sealblk serve` has the reason."
  - alert: SealblkDeviceFailed
    expr: sealblk_device_failed == 1
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: "The block device or the file system of {{ $labels.name }} has failed on {{ $labels.instance }}"
      description: "Its users get I/O errors. Delete the pod, or on a host unmount the device and run `sealblk disk map`."
  - alert: SealblkDeviceHasFailed
    expr: time() - sealblk_device_failure_timestamp_seconds < 3600 and sealblk_device_failed == 0
    labels: {severity: warning}
    annotations:
      summary: "A pod on {{ $labels.instance }} has lost the block device or the file system of {{ $labels.name }}"
      description: "The pod is gone, with its unflushed writes. `journalctl -u sealblk-csi` and `dmesg` on the node say why."
  - alert: SealblkCopyMissing
    expr: sealblk_volume_copies_in_sync < sealblk_volume_copies
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.name }} has {{ $value }} copies in sync, fewer than it should"
  # Upkeep sees all volumes of the site, also those that no process serves. Each host of a site reports the same.
  - alert: SealblkVolumeUnreachable
    expr: >-
      max without (instance) (sealblk_upkeep_copies_in_sync) == 0
      or max without (instance) (sealblk_upkeep_origin_copies_in_sync) == 0
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: "No copy in sync of {{ $labels.name }}, or of its origin, answers"
      description: "Bring a node back. `sealblk disk list --all` or `kubectl describe volumes` says which."
  - alert: SealblkLastCopy
    expr: max without (instance) (sealblk_upkeep_copies_in_sync == 1 and sealblk_upkeep_copies_wanted > 1)
    for: 15m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.name }} has only one copy in sync left"
      description: "`sealblk disk list --all` or `kubectl describe volumes` says what the repair waits for."
  - alert: SealblkNodeLost
    expr: >-
      max without (instance) (sealblk_upkeep_node_answers) == 0
      and max without (instance) (sealblk_upkeep_node_expected or sealblk_upkeep_node_copies) > 0
    for: 3m
    labels: {severity: critical}
    annotations:
      summary: "Node {{ $labels.node }} does not answer"
      description: "Its disks have to be started on another host. `sealblk status` gives the commands."
  - alert: SealblkDriveFails
    expr: max without (instance) (sealblk_upkeep_node_drive_fault or sealblk_upkeep_drive_fault) == 1
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: "The drive {{ with $labels.drive }}{{ . }} {{ end }}of node {{ $labels.node }} is not mounted, fails or hangs"
      description: "`sealblk replica status` on that node says which. Its copies are made anew if other drives or nodes have room."
  - alert: SealblkCopiesDiverged
    expr: max without (instance, outlook) (sealblk_upkeep_outlook{outlook=~"diverged|stale-view"})
    labels: {severity: critical}
    annotations:
      summary: "A copy of {{ $labels.name }} has writes that its list of copies does not know"
      description: "No copy is changed until you run `sealblk disk recover`."
  - alert: SealblkUpkeepHalted
    expr: sealblk_upkeep_halted == 1
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: "Half of the nodes do not answer {{ $labels.instance }}, so no copy is replaced"
      description: "Check the network and the certificates. Delete or remove the nodes that are lost for good."
  - alert: SealblkRepairWaits
    expr: max without (instance, outlook) (sealblk_upkeep_outlook)
    for: 2h
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.name }} has needed a repair for two hours"
      description: "`sealblk disk list --all` or `kubectl describe volumes` says what the repair waits for."
  - alert: SealblkCopiesDiffer
    expr: max without (instance) (sealblk_upkeep_unrepaired_bytes) > 0
    labels: {severity: critical}
    annotations:
      summary: "The copies of {{ $labels.name }} differ and no majority agrees, or none can be read"
      description: "Serve the volume, and decide with `sealblk disk scrub --repair --trust NODE`."
  - alert: SealblkBlocksLost
    expr: min by (volume, name) (sealblk_volume_first_lost_block_bytes or sealblk_upkeep_first_lost_block_bytes)
    labels: {severity: critical}
    annotations:
      summary: '{{ $labels.name }} has blocks that cannot be read, the first at byte {{ $value | printf "%.0f" }}'
      description: "`sealblk disk status` lists them. The guest gets I/O errors there, and backups lack those blocks."
  # Upkeep has no series for a copy until a block was healed there.
  - alert: SealblkBlocksHealed
    expr: >-
      max by (volume, name, node) (
      increase(sealblk_volume_copy_healed_blocks_total[1h]) > 0
      or delta(sealblk_upkeep_copy_healed_blocks[1h]) > 0
      or (sealblk_upkeep_copy_healed_blocks unless sealblk_upkeep_copy_healed_blocks offset 1h)
      and on (instance) sealblk_upkeep_halted offset 1h)
    labels: {severity: warning}
    annotations:
      summary: '{{ $value | printf "%.0f" }} blocks of {{ $labels.name }} were damaged on {{ $labels.node }}, and are healed'
      description: "No data is lost. Check that node's drive and memory."
  - alert: SealblkDataUnchecked
    expr: sealblk_volume_unchecked_bytes > 0 and sealblk_volume_sums == 1 and delta(sealblk_volume_unchecked_bytes[30m]) >= 0
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: "{{ $value | humanize1024 }}B of {{ $labels.name }} have no checksums, and get none"
      description: "Rot there is not found at the read. The logs of the disk and of its replicas say why."
  - alert: SealblkUpkeepStalls
    expr: time() - sealblk_upkeep_round_timestamp_seconds > 120
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "Upkeep on {{ $labels.instance }} has not looked at the nodes for minutes"
      description: "The status of idle volumes is only what was last stored. See the log of sealblk-upkeep or sealblk-csi."
  - alert: SealblkNoController
    expr: max(sealblk_upkeep_leading) == 0
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: "No pod sealblk-csi leads, so no volume is made or repaired"
      description: "The log of its container `csi` says why it cannot use its Lease."
  - alert: SealblkCopySlow
    expr: sealblk_volume_copy_answer_seconds > 0.2 and sealblk_volume_copy_in_sync == 1
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "The copy of {{ $labels.name }} on {{ $labels.node }} takes {{ $value | humanizeDuration }} to answer"
      description: "Every write waits for it. Check that node's disk, its load, and the network."
  - alert: SealblkSlow
    expr: >-
      histogram_quantile(0.99,
      sum without (operation) (rate(sealblk_volume_request_duration_seconds_bucket[5m]))) > 0.1
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "One request in a hundred of {{ $labels.name }} takes more than {{ $value | humanizeDuration }}"
      description: "`sealblk disk status` shows where the time goes."
  - alert: SealblkReconnects
    expr: increase(sealblk_volume_connections_total[15m]) > 3
    labels: {severity: warning}
    annotations:
      summary: "The virtual machine of {{ $labels.name }} connects again and again"
  - alert: SealblkReplicaDown
    expr: sealblk_replica_running == 0 or sealblk_replica_unanswered{reason="timeout"}
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "The replica of {{ $labels.root }} on {{ $labels.instance }} has ended, or hangs"
      description: "Its copies get no writes. See `journalctl -u sealblk-replica`, or the log of its pod."
  - alert: SealblkReplicaNotReady
    expr: sealblk_replica_ready == 0
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: "The replica on {{ $labels.instance }} has not been ready for an hour"
      description: "`sealblk replica status {{ $labels.root }} --ready` says why. Stop no other replica meanwhile."
  - alert: SealblkOriginFails
    expr: sealblk_volume_origin_failing == 1
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: "Clone {{ $labels.name }} on {{ $labels.instance }} cannot read its origin, or cannot be filled"
      description: "Its guest may be waiting. `sealblk disk status` says why."
  - alert: SealblkSpaceLow
    expr: sealblk_filesystem_free_bytes / sealblk_filesystem_size_bytes < 0.15
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.mountpoint }} on {{ $labels.instance }} has {{ $value | humanizePercentage }} free"
      description: "Volumes take space as guests write. Below 10% no snapshots are taken. On a full disk, writes wait and copies fall behind."
  - alert: SealblkSpaceEnds
    expr: sealblk_filesystem_free_bytes / sealblk_filesystem_size_bytes < 0.02
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.mountpoint }} on {{ $labels.instance }} is almost full"
      description: "Make room, delete snapshots, or run `fstrim` in the guests."
  # If your certificates live for days, lower these two limits.
  - alert: SealblkCertificateEndsSoon
    expr: >-
      min by (instance, job)
      (sealblk_volume_certificate_remaining_seconds or sealblk_replica_certificate_remaining_seconds) < 7 * 86400
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "A certificate on {{ $labels.instance }} ends in {{ $value | humanizeDuration }}"
      description: "Renew it. No process needs a restart."
  - alert: SealblkCertificateEnds
    expr: >-
      min by (instance, job)
      (sealblk_volume_certificate_remaining_seconds or sealblk_replica_certificate_remaining_seconds) < 86400
    for: 10m
    labels: {severity: critical}
    annotations:
      summary: "A certificate on {{ $labels.instance }} ends within a day, or has ended"
      description: "Renew it now: other nodes refuse a node whose certificate has ended."
  - alert: SealblkPartlyMeasured
    expr: >-
      sealblk_path_unreadable
      or sealblk_volume_unanswered{reason!="timeout"} or sealblk_replica_unanswered{reason!="timeout"}
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: >-
        `sealblk metrics` on {{ $labels.instance }} cannot see {{ $labels.path }}{{ $labels.name }}{{ $labels.root }}:
        {{ $labels.reason }}
      description: >-
        Other alerts cannot fire for it, or its settings have a mistake. `sealblk disk list` and `sealblk check-config` say more.
  - alert: SealblkNotMeasured
    expr: up{job="sealblk"} == 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "`sealblk metrics` does not answer on {{ $labels.instance }}"
- name: sealblk-host-status
  rules:
  # This covers each problem that has no rule of its own. Every host of a site finds the site's problems.
  - alert: SealblkStatusBad
    expr: max without (instance, subject) (sealblk_status_findings) > 0
    for: 20m
    labels: {severity: warning}
    annotations:
      summary: "`sealblk status` finds a problem of the kind {{ $labels.kind }}"
      description: "Run `sealblk status`, which names each problem and its remedy."
- name: sealblk-host-units
  rules:
  - alert: SealblkUnitStopped
    expr: sealblk_unit_running == 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.unit }} does not run on {{ $labels.instance }}"
      description: "Run `systemctl start {{ $labels.unit }}` there, or mask the unit if it is off on purpose."
- name: sealblk-host-etcd
  rules:
  - alert: SealblkEtcdMemberDown
    expr: max without (instance) (sealblk_etcd_member_answers) == 0
    for: 3m
    labels: {severity: warning}
    annotations:
      summary: "etcd on {{ $labels.member }} does not answer"
      description: "The loss of another member can stop the site. `sealblk status` gives the command."
  - alert: SealblkEtcdFails
    expr: sealblk_etcd_majority == 0 or max without (member) (sealblk_etcd_member_alarms) > 0
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }} reaches no majority of etcd, or etcd has an alarm"
      description: "No disk with copies can start, and writes wait once a copy fails. `sealblk status` says more."
- name: sealblk-host-backups
  rules:
  # The timer runs once a night. A disk that never had a backup has the time 0. A time in the future comes from a wrong clock.
  - alert: SealblkBackupOld
    expr: >-
      min by (volume, name) (abs(time() - sealblk_backup_newest_timestamp_seconds)) > 30 * 3600
      or max by (volume, name) (sealblk_backup_first_overdue) == 1
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "The newest backup of {{ $labels.name }} is more than 30 hours old"
      description: "`journalctl -u sealblk-backup` on the disk's host says why. `sealblk backup run` tries again."
  - alert: SealblkBackupUnchecked
    expr: min by (volume, name) (abs(time() - sealblk_backup_checked_timestamp_seconds)) > 54 * 3600
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "The backups of {{ $labels.name }} were not checked for more than two nights"
      description: "`journalctl -u sealblk-backup` on the disk's host says why. `sealblk backup run` tries again."
  - alert: SealblkBackupFailed
    expr: sealblk_backup_failed == 1
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "The nightly run for {{ $labels.name }} has failed on {{ $labels.instance }}"
      description: "`journalctl -u sealblk-backup` says why. `systemctl start sealblk-backup` tries again."
  - alert: SealblkBackupDamaged
    expr: max by (volume, name) (sealblk_backup_damaged) > 0
    for: 15m
    labels: {severity: critical}
    annotations:
      summary: "{{ $value }} backups of {{ $labels.name }} cannot be restored"
      description: "`sealblk backup list` names them. `systemctl start sealblk-backup` makes a whole backup, and may mend them."
  - alert: SealblkBackupPiecesLost
    expr: max by (volume, name) (sealblk_backup_mended_pieces) > 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "The target had lost {{ $value }} pieces of {{ $labels.name }}, which are stored again"
      description: "Check the target's drive, or the lifecycle rules of its bucket."
- name: sealblk-proofs
  rules:
  # Lost copies and blocks have alerts of their own, which come sooner.
  - alert: SealblkNotProven
    expr: sealblk_upkeep_unproven
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "The guarantee `{{ $labels.guarantee }}` of {{ or $labels.name \"the cluster\" }} is not proven: {{ $labels.reason }}"
      description: "`sealblk status` in the pod sealblk-tools says why, and prints the remedy."

- name: sealblk-pvc-backups
  rules:
  # The CronJob succeeds only if it has backed up all PVCs, and has found no damage. The metrics are those of kube-state-metrics.
  - alert: SealblkPvcBackupsOld
    expr: |
      time() - (
        max by (cronjob) (kube_cronjob_status_last_successful_time{cronjob="sealblk-backup"})
        or max by (cronjob) (kube_cronjob_created{cronjob="sealblk-backup"})
      ) > 30 * 3600
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "Some PVCs have had no backup for more than 30 hours"
      description: "`kubectl -n sealblk-system logs -l app.kubernetes.io/component=backup --tail=-1` says why."
  - alert: SealblkPvcBackupFailed
    expr: |
      max by (cronjob) (kube_cronjob_status_last_schedule_time{cronjob="sealblk-backup"})
      unless max by (cronjob) (kube_cronjob_status_last_successful_time) >= max by (cronjob) (kube_cronjob_status_last_schedule_time)
      unless max by (cronjob) (kube_cronjob_status_active) > 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "The last job for the backups of PVCs has failed, or has found damaged backups"
      description: "`kubectl -n sealblk-system logs -l app.kubernetes.io/component=backup --tail=-1` says why."
