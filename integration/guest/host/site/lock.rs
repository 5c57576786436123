//! Locked hosts, with a real TPM, Tang and Vault.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use crypto::xts::XtsKey;
use keys::locked::{LockedFile, key_in_text};
use support::guest::Guest;
use support::search::Traces;

use super::super::copies::blocks;
use super::hosts::{A, B, C, D, Site, patiently};

#[test]
fn drives_of_locked_hosts_have_no_key_and_the_hosts_unlock_at_boot() {
    let mut site = Site::with_key_servers();
    let tpm = site.start_tpm();
    let lock_with_vault = site.start_vault(C);
    let thumbprint = site.run(D, "systemctl start tangd.socket && tang-show-keys");
    site.run(A, &format!("sealblk key lock /run/host.key --with {tpm} && sealblk site init node-a 10.0.0.1"));
    site.run(B, &format!("sealblk key lock - --with tang:http://10.0.0.4#{} >/run/host.key", thumbprint.trim()));
    site.run(A, "sealblk site invite node-b 10.0.0.2 | ssh 10.0.0.2 sealblk site join");
    site.run(A, "sealblk site invite node-c 10.0.0.3 | ssh 10.0.0.3 sealblk site join");
    site.add_disk(C, "vault");
    let load = site.load(C, "vault");
    let mut seen = SeenKeys::default();
    seen.note_locked_files(&site, A);
    assert_ne!(seen.files_with_a_key(&site.hosts[C].drive()), [] as [PathBuf; 0]);
    site.run(C, &lock_with_vault.replace("/media/usb/host-a.key", "/run/host.key"));
    site.run(C, "systemctl reload sealblk@vault");

    site.add_disk(A, "tpm");
    site.add_disk(A, "tang");
    seen.note_locked_files(&site, A);
    site.run(A, "sealblk disk rekey tpm --yes && sealblk disk detach tang");
    site.run(B, "sealblk disk attach tang && mkdir /backups && sealblk backup create tang /backups");
    site.run(B, "sealblk backup restore tang /backups --name restored --no-copies");
    assert!(site.fail(A, "sealblk key rotate /root/site.key --yes").contains("a thief would find the key"));
    site.run(A, "sealblk key rotate /run/site.key --yes && sealblk site replace-ca");
    load.finish();
    site.await_well(&[A, B, C]);

    seals_follow_the_new_keys_of_their_servers(&site);
    for host in [A, B, C] {
        seen.note_locked_files(&site, host);
    }
    // Three host keys, four keys of disks, and two each of the site and of its authority.
    assert_eq!(seen.keys.len(), 11);
    for host in [A, B, C] {
        site.hosts[host].run("rm /sealblk.deb; journalctl --sync");
        site.hosts[host].cut_power();
        assert_eq!(seen.files_with_a_key(&site.hosts[host].drive()), [] as [PathBuf; 0]);
    }

    site.run(D, "systemctl stop tangd.socket");
    site.flush_tpm();
    site.update_firmware();
    for host in [A, B, C] {
        site.reboot(host);
    }
    for (host, disk) in [(A, "tpm"), (C, "vault")] {
        site.await_service(host, disk);
        site.assert_has_data(host, disk);
    }
    shut_host_stores_its_copies_until_its_server_is_back(&site);
    seal_that_would_not_open_at_the_next_boot_is_noticed(&site);
}

fn seals_follow_the_new_keys_of_their_servers(site: &Site) {
    let vault = "HOME=/root VAULT_ADDR=http://10.0.0.4:8200 VAULT_TOKEN=root vault write";
    site.run(D, &format!("{vault} -force transit/keys/sealblk/rotate"));
    let allow = |verbs: &str| {
        let policy = format!("printf 'path \"transit/%s/sealblk\" {{ capabilities = [\"update\"] }}\\n' {verbs}");
        site.run(D, &format!("{policy} | {} policy write sealblk -", vault.trim_end_matches(" write")));
    };
    allow("decrypt");
    site.run(C, "systemctl restart sealblk-unlock");
    patiently("warning", || site.status(C)["remarks"].to_string().contains("keep the old key there"));
    allow("encrypt decrypt");
    site.run(D, "/usr/libexec/tangd-rotate-keys -d /var/lib/tang && chown -R _tang: /var/lib/tang");
    for host in [B, C] {
        let read_seal = || site.hosts[host].run("cat /etc/sealblk/sealed-host-key.json");
        let old = read_seal();
        // The service does the same each day.
        site.run(host, "systemctl restart sealblk-unlock");
        patiently("new seal", || read_seal() != old);
    }
    site.run(D, &format!("{vault} transit/keys/sealblk/config min_decryption_version=2 && rm /var/lib/tang/.*.jwk"));
    for host in [B, C] {
        site.run(host, "sealblk key unlock");
    }
}

fn shut_host_stores_its_copies_until_its_server_is_back(site: &Site) {
    assert!(site.remedy(A, "sealblk key unlock").contains("on node-b"));
    assert!(site.output(B, "sealblk status").stdout.escape_ascii().to_string().contains("tang:http://10.0.0.4"));
    site.run(A, "sealblk disk add while-shut --size 4M --copies 3");
    assert!(site.fail(B, "sealblk disk add own --size 4M").contains("sealblk key unlock"));
    site.hosts[B].run("systemctl is-system-running --wait || true");

    site.run(D, "systemctl start tangd.socket");
    site.await_well(&[A, B, C]);
    site.assert_has_data(B, "tang");
    site.assert_has_data(B, "restored");
}

fn seal_that_would_not_open_at_the_next_boot_is_noticed(site: &Site) {
    let load = site.load(C, "vault");
    site.run(D, "systemctl kill --signal STOP vault");
    site.run(C, "timeout 10 systemctl restart sealblk-unlock");
    let remedy = site.remedy(C, "sealblk key unlock");
    assert!(site.output(C, "sealblk status").stdout.escape_ascii().to_string().contains("not answered within"));
    site.run(D, "systemctl kill --signal CONT vault");
    site.run(C, &remedy);
    site.await_well(&[C]);

    site.run(D, "HOME=/root VAULT_ADDR=http://10.0.0.4:8200 VAULT_TOKEN=root vault operator seal");
    assert!(site.fail(C, "sealblk key unlock").contains("Vault is sealed"));
    site.run(C, "sealblk key lock --with tang:http://10.0.0.4");
    site.await_well(&[C]);
    load.finish();
}

#[test]
fn recovery_file_opens_a_host_after_a_firmware_update_and_the_lock_can_go() {
    let mut site = Site::with_key_servers();
    site.add_disk(A, "vm");
    site.run(A, "echo g kvm - | systemd-sysusers - && sealblk disk add vm-1 --size 4M --socket-group kvm");
    site.run(A, "sealblk key save /root/site.key");
    site.fail(A, "sealblk key lock /run/host.key --with tpm2");
    let tpm = site.start_tpm();
    site.fail(A, &format!("sealblk key lock /root/host.key --with {tpm}"));
    site.run(A, "test ! -e /run/host.key && test ! -e /root/host.key && grep -q Secret /etc/sealblk/keys/vm.yaml");
    let said = site.run(D, &format!("ssh 10.0.0.1 sealblk key lock - --with {tpm} --pcrs 7 2>&1 >/root/host.key"));
    assert!(said.contains("/root/site.key has a plain key"));
    disk_with_a_user_of_its_own_gets_only_its_key(&site);

    site.flush_tpm();
    site.update_firmware();
    site.reboot(A);
    site.fail(A, &site.remedy(A, "sealblk key unlock"));
    site.run(A, "systemctl is-system-running --wait; systemctl start ssh && systemctl stop sealblk-unlock");
    site.flush_tpm();
    assert!(site.fail(A, "sealblk key unlock --from /root/site.key").contains("no unlock file"));
    assert!(
        site.run(D, "ssh 10.0.0.1 sealblk key unlock --from - </root/host.key").contains("sealed the host key anew")
    );
    site.await_well(&[A]);
    site.flush_tpm();
    site.reboot(A);
    site.hosts[A].run("systemctl is-system-running --wait");
    site.assert_has_data(A, "vm");
    Guest::connect(&site.socket(A, "vm-1/blk")).read(0, 512);

    site.run(A, "scp -q /etc/sealblk/keys/vm.yaml 10.0.0.2:/etc/sealblk/keys/pulled.yaml");
    site.run(D, "ssh 10.0.0.2 sealblk key unlock --foreign --from - </root/host.key");
    site.run(B, "sealblk volume create /srv/new --size 1M --key file:/etc/sealblk/keys/pulled.yaml");

    assert!(site.output(A, "sealblk go-back 0.8.0 --dry-run").stdout.escape_ascii().to_string().contains("--for-good"));
    site.run(A, "sealblk key unlock --for-good && sealblk go-back 0.8.0");
    site.run(D, "systemctl stop tpm");
    site.reboot(A);
    site.await_service(A, "vm");
    site.assert_has_data(A, "vm");
}

fn disk_with_a_user_of_its_own_gets_only_its_key(site: &Site) {
    let [settings, commands] = blocks(include_str!("../../../../docs/hosts/settings.md"), "Change the user");
    site.run(A, "mkdir /etc/systemd/system/sealblk@vm-1.service.d");
    site.hosts[A].write("etc/systemd/system/sealblk@vm-1.service.d/override.conf", settings);
    site.run(A, &format!("set -e; systemctl daemon-reload\n{commands}systemctl reload sealblk@vm-1"));
    site.run(A, "sealblk disk rekey vm-1 --yes && systemctl reload sealblk@vm-1");
    let readable = "for file in /run/sealblk.unlocked/*; do setpriv --reuid vm-1 --regid vm-1 --clear-groups \
                    test -r $file && echo ${file##*.}; done; stat --file-system --format %T /run/sealblk.unlocked";
    assert_eq!(site.run(A, readable), "lent\nramfs\n");
}

impl Site {
    fn await_service(&self, host: usize, disk: &str) {
        let question = format!("systemctl --quiet is-active sealblk@{disk}");
        patiently(disk, || self.hosts[host].command(&question).status().unwrap().success());
    }
}

/// The keys that locked hosts have had.
#[derive(Default)]
struct SeenKeys {
    keys: BTreeSet<Vec<u8>>,
}

impl SeenKeys {
    fn note_locked_files(&mut self, site: &Site, host: usize) {
        let host_key: XtsKey = key_in_text(&fs::read(site.hosts[host].path("run/host.key")).unwrap()).unwrap();
        self.keys.insert(host_key.bytes().to_vec());
        for file in files_below(&site.hosts[host].path("etc/sealblk")) {
            let Ok(locked) = LockedFile::parse(&fs::read(&file).unwrap()) else { continue };
            let plain = locked.open_with(&host_key).unwrap();
            self.keys.insert(match keys::parse(&file, &plain) {
                Ok(key) => key.bytes().to_vec(),
                Err(_) => private_part_of_pem(str::from_utf8(&plain).unwrap()),
            });
        }
    }

    /// The files with 16 bytes of any key: as they are, in base64 or in hexadecimal digits.
    fn files_with_a_key(&self, drive: &Path) -> Vec<PathBuf> {
        let mut forms = Vec::from_iter(self.keys.clone());
        for key in &self.keys {
            let digits: String = key.iter().map(|byte| format!("{byte:02x}")).collect();
            forms.extend([digits.to_uppercase().into_bytes(), digits.into_bytes()]);
        }
        let traces = Traces::of(&Vec::from_iter(forms.iter().map(Vec::as_slice)));
        files_below(drive).into_iter().filter(|file| file.exists() && traces.count_in_file(file) > 0).collect()
    }
}

/// The 32 secret bytes of a key in PKCS #8. The others are in its certificate, too.
fn private_part_of_pem(pem: &str) -> Vec<u8> {
    let der = STANDARD.decode(pem.lines().filter(|line| !line.starts_with('-')).collect::<String>()).unwrap();
    let tag = der.windows(2).position(|bytes| bytes == [0x04, 32]).unwrap();
    der[tag + 2..][..32].to_vec()
}

fn files_below(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
        let kind = entry.file_type().unwrap();
        if kind.is_dir() {
            files.extend(files_below(&entry.path()));
        } else if kind.is_file() {
            files.push(entry.path());
        }
    }
    files
}
