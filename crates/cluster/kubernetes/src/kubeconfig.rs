//! Reads kubeconfig files, and the files that they name.
//!
//! The client library would read each of them whole, whatever its size, and refuses a client certificate that has a
//! byte order mark.

use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kube::config::{Kubeconfig, KubeconfigError};

use process::small_file;

/// Reads and merges files. As for `kubectl`, the first file that has an entry wins.
pub(super) fn read(paths: &[PathBuf]) -> Result<Kubeconfig, KubeconfigError> {
    let mut merged = Kubeconfig::default();
    for path in paths {
        merged = merged.merge(read_one(path)?)?;
    }
    Ok(merged)
}

/// Embeds the certificates and the key of a context in the kubeconfig, so that the client library does not read their
/// files. Without `context`, uses the current context. A missing context or file is left for the library to report.
///
/// # Errors
///
/// Returns a message for the user if a file is too large.
pub(super) fn embed_files(kubeconfig: &mut Kubeconfig, context: Option<&String>) -> Result<(), String> {
    let name = context.or(kubeconfig.current_context.as_ref());
    let named = kubeconfig.contexts.iter().find(|named| Some(&named.name) == name);
    let Some(context) = named.and_then(|named| named.context.clone()) else { return Ok(()) };

    let named = kubeconfig.clusters.iter_mut().find(|named| named.name == context.cluster);
    if let Some(cluster) = named.and_then(|named| named.cluster.as_mut()) {
        embed("certificate-authority", &cluster.certificate_authority, &mut cluster.certificate_authority_data)?;
    }
    let named = kubeconfig.auth_infos.iter_mut().find(|named| Some(&named.name) == context.user.as_ref());
    if let Some(user) = named.and_then(|named| named.auth_info.as_mut()) {
        embed("client-certificate", &user.client_certificate, &mut user.client_certificate_data)?;
        embed("client-key", &user.client_key, &mut user.client_key_data)?;
        // Tokens are renewed in their file, so the library has to read that file itself.
        if let Some(path) = &user.token_file {
            check_token_file(Path::new(path))?;
        }
    }
    Ok(())
}

fn read_one(path: &Path) -> Result<Kubeconfig, KubeconfigError> {
    let unread = |source| KubeconfigError::ReadConfig(source, path.to_owned());
    let content = small_file::as_utf8(&small_file::read(path, MEBIBYTES_MAX).map_err(unread)?);
    let not_text = |_| unread(io::Error::new(io::ErrorKind::InvalidData, "it is not text in UTF-8"));
    let mut kubeconfig = Kubeconfig::from_yaml(str::from_utf8(&content).map_err(not_text)?)?;
    if let Some(dir) = path.parent() {
        resolve_paths(&mut kubeconfig, dir);
    }
    Ok(kubeconfig)
}

/// Resolves the relative paths in a kubeconfig against `dir`, the kubeconfig's folder.
fn resolve_paths(kubeconfig: &mut Kubeconfig, dir: &Path) {
    let resolve = |path: &mut Option<String>| {
        if let Some(path) = path
            && let Some(resolved) = dir.join(&*path).to_str()
        {
            *path = resolved.to_owned();
        }
    };
    for cluster in kubeconfig.clusters.iter_mut().filter_map(|named| named.cluster.as_mut()) {
        resolve(&mut cluster.certificate_authority);
    }
    for user in kubeconfig.auth_infos.iter_mut().filter_map(|named| named.auth_info.as_mut()) {
        resolve(&mut user.client_certificate);
        resolve(&mut user.client_key);
        resolve(&mut user.token_file);
        // A command without a slash is searched in `PATH`.
        if let Some(exec) = &mut user.exec
            && exec.command.as_ref().is_some_and(|command| command.contains('/'))
        {
            resolve(&mut exec.command);
        }
    }
}

/// Sets `data` to the PEM file at `path` in base64, unless `data` is set already.
fn embed<T: From<String>>(field: &str, path: &Option<String>, data: &mut Option<T>) -> Result<(), String> {
    let (Some(path), None) = (path, &data) else { return Ok(()) };
    match small_file::read_pem(Path::new(path)) {
        Ok(content) => *data = Some(STANDARD.encode(&*content).into()),
        Err(error) if error.kind() == io::ErrorKind::FileTooLarge => {
            return Err(format!("`{field}` {path} cannot be read ({error})"));
        }
        Err(_) => {}
    }
    Ok(())
}

fn check_token_file(path: &Path) -> Result<(), String> {
    // A pipe can be read only once: checking it would consume the token.
    if path.metadata().is_ok_and(|file| file.file_type().is_fifo()) {
        return Ok(());
    }
    match small_file::read(path, TOKEN_MEBIBYTES_MAX) {
        Err(error) if error.kind() == io::ErrorKind::FileTooLarge => {
            Err(format!("`tokenFile` {} cannot be read ({error})", path.display()))
        }
        _ => Ok(()),
    }
}

/// The size limit for a kubeconfig. Enough for a few thousand clusters with their certificates.
const MEBIBYTES_MAX: u64 = 16;
const TOKEN_MEBIBYTES_MAX: u64 = 1;

#[cfg(test)]
mod tests {
    use std::fs::{self, File};

    use super::*;

    const TEXT: &str = "current-context: a\n\
        contexts: [{name: a, context: {cluster: a, user: a}}]\n\
        clusters: [{name: a, cluster: {certificate-authority: ca}}]\n\
        users: [{name: a, user: {client-certificate: cert, client-key: key, tokenFile: token}}]\n";

    fn embedded(dir: &Path) -> Result<Kubeconfig, String> {
        let mut kubeconfig = read(&[dir.join("config")]).map_err(|error| format!("{error:?}"))?;
        embed_files(&mut kubeconfig, None)?;
        Ok(kubeconfig)
    }

    #[test]
    fn kubeconfig_and_the_files_that_it_names_have_a_size_limit() {
        for name in ["config", "ca", "cert", "key", "token"] {
            let folder = tempfile::tempdir().unwrap();
            fs::write(folder.path().join("config"), TEXT).unwrap();
            File::create(folder.path().join(name)).unwrap().set_len(17 << 20).unwrap();
            let error = embedded(folder.path()).unwrap_err();
            assert!(error.contains(&format!("/{name}")) && error.contains("it has more than"), "{error}");
        }
    }

    #[test]
    fn certificate_beside_a_kubeconfig_may_have_a_byte_order_mark() {
        let folder = tempfile::tempdir().unwrap();
        let certificate = "-----BEGIN CERTIFICATE-----\nMAA=\n-----END CERTIFICATE-----\n";
        fs::write(folder.path().join("config"), TEXT).unwrap();
        fs::write(folder.path().join("cert"), format!("\u{feff}{certificate}")).unwrap();
        let user = embedded(folder.path()).unwrap().auth_infos.remove(0).auth_info.unwrap();
        assert_eq!(user.client_certificate_data, Some(STANDARD.encode(certificate)));
    }
}
