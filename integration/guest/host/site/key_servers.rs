//! The real servers that seal host keys, and an S3 server. All run on the fourth host.

use std::fs;
use std::process::Command;

use support::host::check;
use support::paths::repository;

use super::super::copies::{ETCD_PACKAGES, blocks};
use super::hosts::{D, Site, patiently};

impl Site {
    /// Boots hosts that have the servers and their clients.
    pub fn with_key_servers() -> Site {
        Site::boot_debian(
            "debian-keys",
            &format!("{ETCD_PACKAGES},clevis,tang,swtpm,tpm2-tools,libtss2-rc0,curl,ca-certificates"),
        )
    }

    /// Starts a TPM, and returns it as a value of `--with`.
    pub fn start_tpm(&self) -> String {
        self.run(
            D,
            "mkdir -p /srv/tpm && systemd-run --unit tpm swtpm socket --tpm2 --tpmstate dir=/srv/tpm \
             --server type=tcp,bindaddr=10.0.0.4,port=2321 --ctrl type=tcp,bindaddr=10.0.0.4,port=2322 \
             --flags not-need-init,startup-clear",
        );
        patiently("TPM", || self.output(D, &format!("tpm2_getrandom --hex -T {TPM} 4")).status.success());
        format!("tpm2:{TPM}")
    }

    /// Ends the sessions that programs have left in the TPM, as the kernel's driver would. A TPM has room for three.
    pub fn flush_tpm(&self) {
        self.run(D, &format!("for kind in l s t; do tpm2_flushcontext -T {TPM} -$kind; done"));
    }

    /// Changes the register in which the firmware measures its policy.
    pub fn update_firmware(&self) {
        self.run(D, &format!("tpm2_pcrextend -T {TPM} 7:sha256={}", "1".repeat(64)));
    }

    /// Starts Vault, and sets it and a host up as the manual says. Returns the command that locks the host.
    pub fn start_vault(&self, host: usize) -> &'static str {
        for host in [D, host] {
            self.install(host, "vault");
        }
        self.run(
            D,
            "systemd-run --unit vault --setenv HOME=/root vault server -dev -dev-root-token-id root \
             -dev-listen-address 10.0.0.4:8200",
        );
        let administrator = "set -e; export HOME=/root VAULT_ADDR=http://10.0.0.4:8200 VAULT_TOKEN=root";
        patiently("Vault", || self.output(D, &format!("{administrator}; vault kv put secret/a b=c")).status.success());
        let [on_server, settings, command] = blocks(KEYS, "Seal with Vault or OpenBao");
        self.run(D, &format!("{administrator}\n{on_server}"));
        let settings = settings.replace("https://vault.example.com", "http://10.0.0.4").replace('\n', "\r\n");
        self.hosts[host].write("etc/sealblk/vault.env", &settings);
        command.trim_end()
    }

    /// Starts an S3 server with the bucket `backups`, and gives a host its address and made-up credentials.
    pub fn start_s3(&self, host: usize) {
        self.install(D, "seaweedfs");
        let identity = r#"{"name": "a", "credentials": [{"accessKey": "a", "secretKey": "b"}], "actions": ["Admin"]}"#;
        self.hosts[D].write("srv/s3.json", &format!(r#"{{"identities": [{identity}]}}"#));
        self.run(
            D,
            "mkdir /srv/s3 && systemd-run --unit s3 seaweedfs server -dir=/srv/s3 -ip=10.0.0.4 -s3 -s3.config=/srv/s3.json \
             -master.telemetry=false -master.volumeSizeLimitMB=64 -volume.max=20 -volume.minFreeSpace=0",
        );
        let put = "curl --silent --fail --aws-sigv4 aws:amz:us-east-1:s3 --user a:b --request PUT \
                   --header 'x-amz-content-sha256: UNSIGNED-PAYLOAD' http://10.0.0.4:8333/backups";
        patiently("bucket", || self.hosts[D].command(put).status().unwrap().success());
        let settings = "AWS_ENDPOINT_URL=http://10.0.0.4:8333\nAWS_ALLOW_HTTP=true\nAWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=b\n";
        self.hosts[host].write("etc/sealblk/backup.env", settings);
        self.hosts[host].run("chmod 600 /etc/sealblk/backup.env");
    }

    /// Gives a host the program that the script of this name in `.ci` fetches.
    fn install(&self, host: usize, name: &str) {
        let program = check(&Command::new(repository().join(".ci").join(name)).output().unwrap());
        fs::copy(program.trim(), self.hosts[host].path(&format!("srv/{name}"))).unwrap();
        self.hosts[host].run(&format!("ln -s /srv/{name} /usr/bin/{name}"));
    }
}

const TPM: &str = "swtpm:host=10.0.0.4,port=2321";
const KEYS: &str = include_str!("../../../../docs/hosts/keys.md");
