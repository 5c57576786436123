//! Access to the API server of a Kubernetes cluster.
//!
//! [`configuration`] chooses the server and the user: from the kubeconfig that the command line or `KUBECONFIG` names,
//! else from the ServiceAccount of the pod that the process runs in, else from the kubeconfig in the home folder.
//!
//! | module | contents |
//! | --- | --- |
//! | `kubeconfig` | reads kubeconfig files, and the files that they name |
//! | [`request`] | sends one request, and says what an answer means |
//! | [`retry`] | repeats requests for a limited time |
//! | [`name`] | names of namespaces and objects |
//! | [`watch`] | watches all objects of a kind |
//! | [`helper_pvc`] | recognizes the PVCs under which CDI and Velero fill volumes |
//!
//! Invariant: a client made here sends each request once. The caller decides whether to repeat it, because the caller
//! knows how much time there is. (The library's own policy would repeat it sixteen times, over hours, without a line in
//! the log.)

mod error;
pub mod helper_pvc;
mod kubeconfig;
pub mod request;
pub mod retry;
pub mod watch;

use std::env;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use hyper::Uri;
use kube::Client;
use kube::config::{Config, KubeConfigOptions};

pub use cluster_names::{Access, name};
pub use error::ConnectError;
pub use request::RequestError;
pub use retry::Retries;

/// Makes a client of the API server, without sending anything yet.
pub async fn connect(access: &Access) -> Result<Client, ConnectError> {
    client(configuration(access).await?)
}

/// Loads the address of the API server, and the credentials for it.
pub async fn configuration(access: &Access) -> Result<Config, ConnectError> {
    let mut config = match kubeconfig_path(access) {
        None => Config::incluster().map_err(ConnectError::ServiceAccount)?,
        Some(path) => from_kubeconfig(access, &path).await?,
    };
    config.default_retry = false;
    Ok(config)
}

/// The namespace of this process's pod, or of the kubeconfig's context.
pub async fn own_namespace(access: &Access) -> Result<name::Namespace, ConnectError> {
    let namespace = configuration(access).await?.default_namespace;
    namespace.parse().map_err(|_| {
        let path = kubeconfig_path(access).unwrap_or_default();
        let what = "the context's `namespace` is no name".to_owned();
        ConnectError::Unusable { path, what }
    })
}

/// Makes a client with a configuration, without sending anything yet.
pub fn client(config: Config) -> Result<Client, ConnectError> {
    let server = config.cluster_url.to_string();
    Client::try_from(config).map_err(|error| ConnectError::of_client(error, server))
}

/// Whether the kubeconfig names a credential plugin: an external program that fetches credentials.
pub fn runs_programs(access: &Access) -> bool {
    if kubeconfig_path(access).is_none() {
        return false;
    }
    let users = kubeconfig::read(&kubeconfig_files(access)).map_or(Vec::new(), |kubeconfig| kubeconfig.auth_infos);
    users
        .iter()
        .filter_map(|user| user.auth_info.as_ref())
        .any(|user| user.exec.is_some() || user.auth_provider.is_some())
}

/// The path of the kubeconfig, for errors. `None` if the pod's ServiceAccount is used.
fn kubeconfig_path(access: &Access) -> Option<PathBuf> {
    if let Some(path) = &access.kubeconfig {
        return Some(path.clone());
    }
    if let Some(list) = named_by_environment() {
        return Some(list.into());
    }
    let in_pod = env::var_os("KUBERNETES_SERVICE_HOST").is_some() && Path::new(SERVICE_ACCOUNT_TOKEN).exists();
    if in_pod && access.context.is_none() {
        return None;
    }
    Some(kubeconfig_in_home())
}

/// The files that make up the kubeconfig. `KUBECONFIG` can name several.
fn kubeconfig_files(access: &Access) -> Vec<PathBuf> {
    if let Some(path) = &access.kubeconfig {
        return vec![path.clone()];
    }
    let list = named_by_environment().unwrap_or_default();
    let named: Vec<PathBuf> = env::split_paths(&list).filter(|path| !path.as_os_str().is_empty()).collect();
    if named.is_empty() { vec![kubeconfig_in_home()] } else { named }
}

fn kubeconfig_in_home() -> PathBuf {
    env::home_dir().unwrap_or_default().join(".kube/config")
}

fn named_by_environment() -> Option<OsString> {
    env::var_os("KUBECONFIG").filter(|list| !list.is_empty())
}

async fn from_kubeconfig(access: &Access, path: &Path) -> Result<Config, ConnectError> {
    let is_named = access.kubeconfig.is_some() || named_by_environment().is_some();
    let failed = |error| ConnectError::of_kubeconfig(error, path, is_named);
    let mut kubeconfig = kubeconfig::read(&kubeconfig_files(access)).map_err(failed)?;
    kubeconfig::embed_files(&mut kubeconfig, access.context.as_ref())
        .map_err(|what| ConnectError::Unusable { path: path.to_owned(), what })?;
    let clusters = kubeconfig.clusters.iter().filter_map(|named| named.cluster.as_ref());
    let proxies: Vec<Uri> = clusters.filter_map(|cluster| cluster.proxy_url.as_ref()?.parse().ok()).collect();
    let options = KubeConfigOptions { context: access.context.clone(), ..KubeConfigOptions::default() };
    let mut config = Config::from_custom_kubeconfig(kubeconfig, &options).await.map_err(failed)?;
    // Without a proxy in the kubeconfig, the library takes the one of HTTPS_PROXY, and ignores NO_PROXY.
    config.proxy_url = config.proxy_url.filter(|url| proxies.contains(url));
    Ok(config)
}

const SERVICE_ACCOUNT_TOKEN: &str = "/var/run/secrets/kubernetes.io/serviceaccount/token";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn login_command_of_kubeconfig_is_noticed() {
        let folder = tempfile::tempdir().unwrap();
        let runs = |user: &str| {
            let path = folder.path().join("config");
            std::fs::write(&path, format!("users: [{{name: a, user: {user}}}]")).unwrap();
            runs_programs(&Access { kubeconfig: Some(path), context: None })
        };
        assert!(runs("{exec: {apiVersion: client.authentication.k8s.io/v1, command: login}}"));
        assert!(!runs("{token: secret}"));
    }
}
