//! `sealblk controller`: makes keys for the PVCs of a Kubernetes cluster, and protects them.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use clap::Args;

use super::CommandError;
use crate::cli::{CliError, duration, signals, usage};
use keys::names::{NameError, Namespace, ObjectName};
use kubernetes::Access;
use manager::options::warn_of_no_effect;
use node_certificates::policy::{Account, Accounts};
use node_certificates::signer;
use operator::certificate::files::Files;
use operator::certificate::renewal::{RenewalSettings, Requirements};
use operator::process::{self, CertificateSource, ControllerOptions};

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct ControllerArgs {
    /// Address and port for connections from API servers
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "[::]:8443")]
    listen: SocketAddr,
    /// Provisioner of the StorageClasses whose PVCs get keys; repeatable
    #[arg(long = "provisioner", value_name = "NAME", default_values = ["csi.sealblk.io", "csi.storageos.com"])]
    provisioners: Vec<String>,
    /// How long to keep answering after the signal to stop, while API servers switch to another instance
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = duration::parse)]
    drain: Duration,
    /// Kubeconfig of the cluster [default: in a pod its ServiceAccount, elsewhere the one that kubectl uses]
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Context of the kubeconfig [default: its current one]
    #[arg(long, value_name = "NAME")]
    context: Option<String>,
    #[command(flatten)]
    certificate: CertificateArgs,
    #[command(flatten)]
    nodes: NodeArgs,
    #[command(flatten)]
    outdated: OutdatedArgs,
}

const EXAMPLES: &str = "  \
  sealblk controller --tls-secret sealblk-system/sealblk-controller-tls \\
      --service-name sealblk-controller.sealblk-system.svc
  sealblk controller --tls-cert tls.crt --tls-key tls.key";

/// The webhook's certificate: from files that another program writes, or created and renewed here.
#[derive(Args)]
#[command(next_help_heading = "Certificate")]
#[group(id = "certificate")]
struct CertificateArgs {
    /// Certificate chain in PEM, renewed by another program such as cert-manager
    #[arg(long, value_name = "FILE", requires = "tls_key", required_unless_present = "tls_secret")]
    tls_cert: Option<PathBuf>,
    /// Private key of the certificate, in PEM
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// Create a certificate, renew it, and keep it in this Secret
    #[arg(long, value_name = "NAMESPACE/NAME", conflicts_with_all = ["tls_cert", "tls_key"],
          requires = "service_names")]
    tls_secret: Option<NamespacedName>,
    /// DNS name or IP address for the certificate, such as SERVICE.NAMESPACE.svc; repeatable
    #[arg(long = "service-name", value_name = "NAME")]
    service_names: Vec<String>,
    /// Name of the webhook configurations in which to store the authority of the certificate
    #[arg(long, value_name = "NAME", default_value = "sealblk")]
    webhook_configuration: ObjectName,
    /// How long the certificate is valid. It is renewed after two thirds of that time
    #[arg(long, value_name = "TIME", default_value = "90d", value_parser = parse_life)]
    certificate_life: Duration,
}

/// The certificates by which nodes trust each other.
#[derive(Args)]
#[command(next_help_heading = "Certificates of nodes")]
struct NodeArgs {
    /// Sign certificates for nodes, with the authority in this Secret. If the cluster never had one, create it
    #[arg(long, value_name = "NAMESPACE/NAME", requires_all = ["node_account", "service_account"])]
    node_authority: Option<NamespacedName>,
    /// ServiceAccount whose pods get a certificate for the name of their node
    #[arg(long, value_name = "NAMESPACE/NAME", requires = "node_authority")]
    node_account: Option<NamespacedName>,
    /// ServiceAccount whose pods get a certificate for the name of the account
    #[arg(long, value_name = "NAMESPACE/NAME", requires = "node_authority")]
    service_account: Option<NamespacedName>,
    /// Further ServiceAccounts whose pods get a certificate for the name of --service-account
    #[arg(long, value_name = "NAMESPACE/NAME", value_delimiter = ',', requires = "node_authority")]
    tool_accounts: Vec<NamespacedName>,
}

/// Arguments of earlier versions.
#[derive(Args)]
struct OutdatedArgs {
    /// The ServiceAccount that was allowed to read the keys
    #[arg(long, value_name = "NAMESPACE/NAME", hide = true)]
    node_service_account: Option<String>,
    /// How long a key was kept without a PVC
    #[arg(long, value_name = "TIME", hide = true)]
    orphan_grace: Option<String>,
}

impl OutdatedArgs {
    fn warn(&self) {
        if self.node_service_account.is_some() {
            warn_of_no_effect("--node-service-account");
        }
        if self.orphan_grace.is_some() {
            warn_of_no_effect("--orphan-grace");
        }
    }
}

/// The name of an object in a namespace.
#[derive(Clone)]
struct NamespacedName {
    namespace: Namespace,
    name: ObjectName,
}

impl FromStr for NamespacedName {
    type Err = NameError;

    fn from_str(text: &str) -> Result<NamespacedName, NameError> {
        let (namespace, name) = text.split_once('/').unwrap_or((text, ""));
        Ok(NamespacedName { namespace: namespace.parse()?, name: name.parse()? })
    }
}

/// Runs until a signal stops it.
pub fn run(args: ControllerArgs) -> Result<(), CliError> {
    args.outdated.warn();
    let stop = signals::stop_daemon().map_err(CliError::Signals)?;
    let options = ControllerOptions {
        access: Access { kubeconfig: args.kubeconfig, context: args.context },
        listen: args.listen,
        certificate: args.certificate.source()?,
        nodes: args.nodes.settings(),
        provisioners: args.provisioners,
        drain: args.drain,
    };
    Ok(process::run(&options, stop).map_err(CommandError::Controller)?)
}

impl NodeArgs {
    fn settings(self) -> Option<signer::SignerSettings> {
        let account = |name: NamespacedName| Account { namespace: name.namespace, name: name.name };
        let accounts = Accounts {
            node: account(self.node_account?),
            service: account(self.service_account?),
            tools: self.tool_accounts.into_iter().map(account).collect(),
        };
        let NamespacedName { namespace, name: secret } = self.node_authority?;
        Some(signer::SignerSettings { namespace, secret, accounts })
    }
}

impl CertificateArgs {
    fn source(self) -> Result<CertificateSource, CliError> {
        match (self.tls_cert, self.tls_key, self.tls_secret) {
            (Some(certificate), Some(key), None) => {
                if !self.service_names.is_empty() {
                    warn_of_no_effect("--service-name");
                }
                Ok(CertificateSource::Files(Files { certificate, key }))
            }
            (None, None, Some(secret)) => Ok(CertificateSource::Own(RenewalSettings {
                namespace: secret.namespace,
                secret: secret.name,
                configuration: self.webhook_configuration,
                required: Requirements { names: self.service_names, life: self.certificate_life },
            })),
            _ => Err(CliError::Usage("give either --tls-cert with --tls-key, or --tls-secret".to_owned())),
        }
    }
}

/// Reads how long a certificate is valid.
pub fn parse_life(text: &str) -> Result<Duration, String> {
    let life = duration::read(text)?;
    let fits = (LIFE_MIN..=LIFE_MAX).contains(&life);
    if fits { Ok(life) } else { Err("give 10s to 397d".to_owned()) }
}

const LIFE_MIN: Duration = Duration::from_secs(10);
const LIFE_MAX: Duration = Duration::from_secs(397 * 24 * 3600);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificates_are_valid_for_ten_seconds_to_thirteen_months() {
        assert_eq!(parse_life("90d"), Ok(Duration::from_secs(90 * 24 * 3600)));
        assert_eq!(parse_life("10s"), Ok(LIFE_MIN));
        assert!(parse_life("9s").is_err() && parse_life("398d").is_err() && parse_life("").is_err());
    }
}
