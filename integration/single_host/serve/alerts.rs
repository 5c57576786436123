//! Which rules of `deploy/monitoring/alerts.yaml` fire for which metrics, by `promtool`.

use std::fs;
use std::process::Command;

use serde_json::{Value, json};

mod tier_system {
    use super::*;

    #[test]
    fn busy_healthy_disk_raises_no_alert() {
        check(
            &[&[
                (r#"sealblk_volume_served{instance="a",volume="v",name="n"}"#, 1.0, 0.0),
                (r#"sealblk_volume_expected{instance="a",volume="v",name="n"}"#, 1.0, 0.0),
                (IN_PROGRESS, 4.0, 0.0),
                (READS, 0.0, 1500.0),
                (FLUSHES, 7.0, 0.0),
                (r#"sealblk_volume_failed_requests_total{instance="a",volume="v",name="n"}"#, 2.0, 0.0),
                (r#"sealblk_volume_connections_total{instance="a",volume="v",name="n"}"#, 9.0, 0.0),
                (r#"sealblk_volume_copy_answer_seconds{instance="a",volume="v",name="n",node="b"}"#, 0.01, 0.0),
                (r#"sealblk_volume_copy_in_sync{instance="a",volume="v",name="n",node="b"}"#, 1.0, 0.0),
                (r#"sealblk_volume_certificate_remaining_seconds{instance="a",volume="v"}"#, 20.0 * DAY, -1.0),
                (r#"sealblk_replica_running{instance="a"}"#, 1.0, 0.0),
                (r#"sealblk_replica_ready{instance="a"}"#, 1.0, 0.0),
                (FREE, 16.0, 0.0),
                (SIZE, 100.0, 0.0),
            ]],
            &[],
        );
    }

    #[test]
    fn disk_that_hangs_fails_or_reconnects_raises_its_alert() {
        check(&[&[(IN_PROGRESS, 4.0, 0.0), (READS, 90.0, 0.0), (FLUSHES, 7.0, 0.0)]], &["SealblkDiskHangs"]);
        check(&[&[(IN_PROGRESS, 0.0, 0.0), (READS, 90.0, 0.0)]], &[]);
        check(&[&[("sealblk_volume_failed_requests_total", 0.0, 1.0)]], &["SealblkRequestsFail"]);
        check(&[&[("sealblk_volume_connections_total", 0.0, 1.0)]], &["SealblkReconnects"]);
        let fast = (r#"sealblk_volume_request_duration_seconds_bucket{le="0.2"}"#, 0.0, 0.0);
        let all = (r#"sealblk_volume_request_duration_seconds_bucket{le="+Inf"}"#, 0.0, 1.0);
        check(&[&[fast, all]], &["SealblkSlow"]);
    }

    #[test]
    fn faulty_drive_beside_a_sound_root_raises_its_alert() {
        let root = (r#"sealblk_upkeep_node_drive_fault{instance="b",node="a"}"#, 0.0, 0.0);
        let drive = |value| (r#"sealblk_upkeep_drive_fault{instance="b",node="a",drive="hdd/a"}"#, value, 0.0);
        check(&[&[root, drive(0.0)]], &[]);
        check(&[&[root, drive(1.0)]], &["SealblkDriveFails"]);
    }

    #[test]
    fn dead_host_raises_its_alert_also_after_its_copies_are_replaced() {
        let silent = (r#"sealblk_upkeep_node_answers{instance="b",node="a"}"#, 0.0, 0.0);
        let copies = |value| (r#"sealblk_upkeep_node_copies{instance="b",node="a"}"#, value, 0.0);
        let expected = |value| (r#"sealblk_upkeep_node_expected{instance="b",node="a"}"#, value, 0.0);
        // The exporter of an earlier release reports only the copies.
        check(&[&[silent, copies(0.0), expected(1.0)], &[silent, copies(2.0)]], &["SealblkNodeLost"]);
        check(&[&[silent, copies(0.0), expected(0.0)]], &[]);
    }

    #[test]
    fn old_backup_raises_an_alert_unless_another_host_has_a_new_one() {
        let old = (r#"sealblk_backup_newest_timestamp_seconds{instance="a",volume="v",name="n"}"#, -2.0 * DAY, 0.0);
        let new = (r#"sealblk_backup_newest_timestamp_seconds{instance="b",volume="v",name="n"}"#, -DAY, 0.0);
        check(&[&[old]], &["SealblkBackupOld"]);
        let future = (old.0, 300.0 * DAY, 0.0);
        check(&[&[future]], &["SealblkBackupOld"]);
        check(&[&[new], &[old, new], &[future, new]], &[]);
    }

    #[test]
    fn stopped_unit_and_disk_that_no_nightly_run_has_reached_raise_alerts() {
        let running = |value| (r#"sealblk_unit_running{instance="a",unit="sealblk-backup.timer"}"#, value, 0.0);
        let overdue = |value| (r#"sealblk_backup_first_overdue{instance="a",volume="v",name="n"}"#, value, 0.0);
        check(&[&[running(0.0), overdue(1.0)]], &["SealblkBackupOld", "SealblkUnitStopped"]);
        check(&[&[running(1.0), overdue(0.0)]], &[]);
    }

    #[test]
    fn any_finding_of_the_status_raises_one_alert_for_all_hosts() {
        let own = (r#"sealblk_status_findings{instance="a",kind="certificate",subject="the wrapping key"}"#, 1.0, 0.0);
        let other =
            (r#"sealblk_status_findings{instance="b",kind="certificate",subject="the wrapping key on a"}"#, 1.0, 0.0);
        check(&[&[own], &[own, other]], &["SealblkStatusBad"]);
    }

    #[test]
    fn backups_that_no_host_checks_raise_an_alert() {
        let old = (r#"sealblk_backup_checked_timestamp_seconds{instance="a",volume="v",name="n"}"#, -3.0 * DAY, 0.0);
        let new = (r#"sealblk_backup_checked_timestamp_seconds{instance="b",volume="v",name="n"}"#, -2.0 * DAY, 0.0);
        check(&[&[old]], &["SealblkBackupUnchecked"]);
        check(&[&[old, new]], &[]);
    }

    #[test]
    fn silent_member_lost_majority_and_alarm_of_etcd_raise_alerts() {
        let majority = |value| (r#"sealblk_etcd_majority{instance="a"}"#, value, 0.0);
        let answers = |value| (r#"sealblk_etcd_member_answers{instance="a",member="b"}"#, value, 0.0);
        let alarms = |value| (r#"sealblk_etcd_member_alarms{instance="a",member="b"}"#, value, 0.0);
        check(&[&[majority(1.0), answers(0.0), alarms(0.0)]], &["SealblkEtcdMemberDown"]);
        check(&[&[majority(0.0)], &[majority(1.0), answers(1.0), alarms(1.0)]], &["SealblkEtcdFails"]);
        check(&[&[majority(1.0), answers(1.0), alarms(0.0)]], &[]);
    }

    #[test]
    fn failed_run_and_damaged_backup_raise_alerts() {
        let failed = |value| (r#"sealblk_backup_failed{instance="a",volume="v",name="n"}"#, value, 0.0);
        let damaged = |value| (r#"sealblk_backup_damaged{instance="a",volume="v",name="n"}"#, value, 0.0);
        let mended = |value| (r#"sealblk_backup_mended_pieces{instance="a",volume="v",name="n"}"#, value, 0.0);
        let alerts = ["SealblkBackupDamaged", "SealblkBackupFailed", "SealblkBackupPiecesLost"];
        check(&[&[failed(1.0), damaged(2.0), mended(3.0)]], &alerts);
        check(&[&[failed(0.0), damaged(0.0), mended(0.0)]], &[]);
    }

    #[test]
    fn cron_job_that_has_ended_without_success_raises_an_alert() {
        let began = (r#"kube_cronjob_status_last_schedule_time{cronjob="sealblk-backup"}"#, -0.1 * DAY, 0.0);
        let succeeded = |time| (r#"kube_cronjob_status_last_successful_time{cronjob="sealblk-backup"}"#, time, 0.0);
        let active = |jobs| (r#"kube_cronjob_status_active{cronjob="sealblk-backup"}"#, jobs, 0.0);
        check(&[&[began, active(0.0)], &[began, succeeded(-DAY), active(0.0)]], &["SealblkPvcBackupFailed"]);
        check(&[&[began, succeeded(0.0), active(0.0)], &[began, succeeded(-DAY), active(1.0)]], &[]);
    }

    #[test]
    fn cron_job_without_a_recent_success_raises_an_alert() {
        let created = (r#"kube_cronjob_created{cronjob="sealblk-backup"}"#, -9.0 * DAY, 0.0);
        let succeeded = |time| (r#"kube_cronjob_status_last_successful_time{cronjob="sealblk-backup"}"#, time, 0.0);
        check(&[&[created], &[created, succeeded(-2.0 * DAY)]], &["SealblkPvcBackupsOld"]);
        check(&[&[created, succeeded(-DAY)]], &[]);
    }

    #[test]
    fn lost_healed_and_unchecked_blocks_raise_their_alerts() {
        let served = (r#"sealblk_volume_first_lost_block_bytes{volume="v",name="n"}"#, 0.0, 0.0);
        let idle = (r#"sealblk_upkeep_first_lost_block_bytes{volume="v",name="n"}"#, 4096.0, 0.0);
        check(&[&[served], &[served, idle]], &["SealblkBlocksLost"]);
        let healed = |growth| (r#"sealblk_volume_copy_healed_blocks_total{volume="v",node="a"}"#, 3.0, growth);
        let healed_idle = |growth| (r#"sealblk_upkeep_copy_healed_blocks{volume="v",node="a"}"#, 3.0, growth);
        check(&[&[healed(1.0)], &[healed_idle(1.0)]], &["SealblkBlocksHealed"]);
        let unchecked = |growth| (r#"sealblk_volume_unchecked_bytes{volume="v"}"#, 1e9, growth);
        let sums = |value| (r#"sealblk_volume_sums{volume="v"}"#, value, 0.0);
        check(&[&[unchecked(0.0), sums(1.0)]], &["SealblkDataUnchecked"]);
        let upkeep = ("sealblk_upkeep_halted", 0.0, 0.0);
        check(
            &[&[healed(0.0), healed_idle(0.0), upkeep, unchecked(0.0), sums(0.0)], &[unchecked(-1.0), sums(1.0)]],
            &[],
        );
    }

    #[test]
    fn failed_device_and_missing_controller_raise_their_alerts() {
        let failed = |value| (r#"sealblk_device_failed{instance="a",name="n"}"#, value, 0.0);
        let noticed = |time| (r#"sealblk_device_failure_timestamp_seconds{instance="a",name="n"}"#, time, 0.0);
        check(&[&[failed(1.0)], &[failed(1.0), noticed(0.0)]], &["SealblkDeviceFailed"]);
        check(&[&[failed(0.0), noticed(0.0)]], &["SealblkDeviceHasFailed"]);
        let standby = (r#"sealblk_upkeep_leading{instance="a"}"#, 0.0, 0.0);
        let leader = (r#"sealblk_upkeep_leading{instance="b"}"#, 1.0, 0.0);
        check(&[&[standby]], &["SealblkNoController"]);
        check(&[&[failed(0.0), noticed(-DAY / 2.0), standby, leader]], &[]);
    }

    #[test]
    fn guarantee_that_is_not_proven_raises_an_alert() {
        let key = (
            r#"sealblk_upkeep_unproven{instance="a",volume="v",name="n",guarantee="key",reason="SecretLost"}"#,
            1.0,
            0.0,
        );
        check(&[&[key]], &["SealblkNotProven"]);
    }

    #[test]
    fn clone_without_its_origin_raises_an_alert() {
        let failing = |value| (r#"sealblk_volume_origin_failing{instance="a",volume="v",name="n"}"#, value, 0.0);
        check(&[&[failing(1.0)]], &["SealblkOriginFails"]);
        check(&[&[failing(0.0)]], &[]);
    }

    #[test]
    fn disk_without_process_raises_alert_unless_kept_or_served_elsewhere() {
        let gone = (r#"sealblk_volume_served{instance="a",volume="v",name="n"}"#, 0.0, 0.0);
        let expected = |value| (r#"sealblk_volume_expected{instance="a",volume="v",name="n"}"#, value, 0.0);
        let connected = |value| (r#"sealblk_volume_connected{instance="b",volume="v",name="n"}"#, value, 0.0);
        let standby = (r#"sealblk_volume_served{instance="b",volume="v",name="n"}"#, 1.0, 0.0);
        let snapshot = (r#"sealblk_volume_connected{instance="a",volume="v",name="monday"}"#, 1.0, 0.0);
        let dead = [gone, expected(1.0)];
        check(
            &[&dead, &[gone, expected(1.0), standby, connected(0.0)], &[gone, expected(1.0), snapshot]],
            &["SealblkDiskNotServed"],
        );
        check(&[&[gone, expected(0.0)], &[gone, expected(1.0), WRITER], &[gone, expected(1.0), connected(1.0)]], &[]);
    }

    #[test]
    fn process_without_answer_raises_alert_by_reason() {
        let hangs = (r#"sealblk_volume_unanswered{instance="a",volume="v",reason="timeout"}"#, 1.0, 0.0);
        check(&[&[hangs]], &["SealblkProcessHangs"]);
        check(&[&[hangs, WRITER]], &[]);
        let hidden = [
            (r#"sealblk_volume_unanswered{reason="permission"}"#, 1.0, 0.0),
            (r#"sealblk_replica_unanswered{reason="error"}"#, 1.0, 0.0),
            (r#"sealblk_path_unreadable{reason="timeout"}"#, 1.0, 0.0),
        ];
        check(&hidden.chunks(1).collect::<Vec<_>>(), &["SealblkPartlyMeasured"]);
        let down =
            [("sealblk_replica_running", 0.0, 0.0), (r#"sealblk_replica_unanswered{reason="timeout"}"#, 1.0, 0.0)];
        check(&down.chunks(1).collect::<Vec<_>>(), &["SealblkReplicaDown"]);
        check(&[&[("sealblk_replica_ready", 0.0, 0.0)]], &["SealblkReplicaNotReady"]);
    }

    #[test]
    fn space_certificates_and_slow_copies_raise_their_alerts() {
        check(&[&[(FREE, 14.0, 0.0), (SIZE, 100.0, 0.0)]], &["SealblkSpaceLow"]);
        check(&[&[(FREE, 1.0, 0.0), (SIZE, 100.0, 0.0)]], &["SealblkSpaceLow", "SealblkSpaceEnds"]);
        let disk = |days| (r#"sealblk_volume_certificate_remaining_seconds{volume="v"}"#, days * DAY, 0.0);
        let replica = |days| (r#"sealblk_replica_certificate_remaining_seconds{root="r"}"#, days * DAY, 0.0);
        check(&[&[disk(6.0), replica(20.0)], &[disk(20.0), replica(6.0)]], &["SealblkCertificateEndsSoon"]);
        check(&[&[disk(0.0)], &[replica(0.5)]], &["SealblkCertificateEndsSoon", "SealblkCertificateEnds"]);
        let slow = (r#"sealblk_volume_copy_answer_seconds{node="b"}"#, 0.5, 0.0);
        let in_sync = |value| (r#"sealblk_volume_copy_in_sync{node="b"}"#, value, 0.0);
        check(&[&[slow, in_sync(1.0)]], &["SealblkCopySlow"]);
        check(&[&[slow, in_sync(0.0)]], &[]);
    }
}

/// A series, its first value, and by how much that grows in a second.
type Series = (&'static str, f64, f64);

/// Checks that exactly these alerts fire for each of the hosts, whether Prometheus scrapes it often or seldom.
fn check(hosts: &[&[Series]], alerts: &[&str]) {
    let tests = hosts.iter().flat_map(|series| [15, 60, 120].map(|interval_s| test(series, interval_s, alerts)));
    let rules = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/monitoring/alerts.yaml");
    let tests = json!({"rule_files": [rules], "evaluation_interval": "1m", "tests": tests.collect::<Vec<_>>()});
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), tests.to_string()).unwrap();
    let output = Command::new("promtool").args(["test", "rules"]).arg(file.path()).output().expect("promtool");
    let said = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "{hosts:?}\n{}", String::from_utf8_lossy(&said));
}

/// As in practice, no scrape is at the moment of an evaluation.
fn test(series: &[Series], interval_s: u32, alerts: &[&str]) -> Value {
    let input = series.iter().map(|(series, first, growth)| {
        let value = |second: u32| match second % interval_s == STEP_S {
            true => (first + growth * f64::from(second)).to_string(),
            false => "_".to_owned(),
        };
        let values: Vec<String> = (0..70 * 60).step_by(STEP_S as usize).map(value).collect();
        json!({"series": series, "values": values.join(" ")})
    });
    let fired = alerts.iter().map(|alert| json!({"labels": format!("{{alertname=\"{alert}\"}}"), "value": 1}));
    let expression = r#"group by (alertname) (max_over_time(ALERTS{alertstate="firing"}[2h]))"#;
    json!({
        "name": format!("scraped every {interval_s} s"),
        "interval": format!("{STEP_S}s"),
        "input_series": input.collect::<Vec<_>>(),
        "promql_expr_test": [{"expr": expression, "eval_time": "69m", "exp_samples": fired.collect::<Vec<_>>()}],
    })
}

const STEP_S: u32 = 5;
const DAY: f64 = 86400.0;
const IN_PROGRESS: &str = r#"sealblk_volume_requests_in_progress{instance="a",volume="v",name="n"}"#;
const READS: &str =
    r#"sealblk_volume_request_duration_seconds_count{instance="a",volume="v",name="n",operation="read"}"#;
const FLUSHES: &str =
    r#"sealblk_volume_request_duration_seconds_count{instance="a",volume="v",name="n",operation="flush"}"#;
const FREE: &str = r#"sealblk_filesystem_free_bytes{mountpoint="/"}"#;
const SIZE: &str = r#"sealblk_filesystem_size_bytes{mountpoint="/"}"#;
/// The same volume on the node that serves it.
const WRITER: Series = (r#"sealblk_volume_writable{instance="b",volume="v",name="other"}"#, 1.0, 0.0);
