//! Reads and writes objects as an administrator. `kubectl` would do the same, and takes most of its time to start.

use std::collections::HashSet;
use std::path::Path;
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use kube::core::Status;
use kube::{Client, Error};
use kubernetes::{Access, connect};
use serde_json::Value;
use tokio::runtime::{Builder, Runtime};

use crate::PATIENCE;

pub struct Api {
    runtime: Runtime,
    client: Client,
    kinds: Mutex<Vec<Kind>>,
}

/// A kind of objects that the server has.
#[derive(Clone)]
struct Kind {
    /// `/api/v1`, or the like of `/apis/apps/v1`.
    group_path: String,
    /// The name in paths, such as `secrets`.
    plural: String,
    /// Every name that `kubectl` takes, and the name in manifests.
    names: HashSet<String>,
    is_namespaced: bool,
}

impl Api {
    pub fn new(kubeconfig: &Path) -> Api {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime");
        let access = Access { kubeconfig: Some(kubeconfig.to_owned()), context: None };
        let client = runtime.block_on(connect(&access)).expect("a client of the API server");
        Api { runtime, client, kinds: Mutex::default() }
    }

    /// An object such as `pvc/disk`, or the list of all objects of a kind. The namespace does not matter for kinds without.
    pub fn get(&self, namespace: &str, what: &str) -> Result<Value, Box<Status>> {
        let (kind, name) = what.split_once('/').unwrap_or((what, ""));
        let kind = self.kind(None, kind)?;
        let mut found = self.send("GET", &kind.path(namespace, name), "", "")?;
        let (version, list) = (found["apiVersion"].clone(), found["kind"].as_str().unwrap_or_default().to_owned());
        // The server leaves them out in lists.
        for item in found.get_mut("items").and_then(Value::as_array_mut).into_iter().flatten() {
            (item["apiVersion"], item["kind"]) = (version.clone(), list.trim_end_matches("List").into());
        }
        Ok(found)
    }

    /// Sends a merge patch, or the options of a deletion, for an object such as `pvc/disk`.
    pub fn change(&self, method: &str, namespace: &str, what: &str, body: &Value) -> Result<Value, Box<Status>> {
        let (kind, name) = what.split_once('/').expect("a kind and a name");
        let content_type = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
        self.send(method, &self.kind(None, kind)?.path(namespace, name), content_type, &body.to_string())
    }

    /// Creates an object of a manifest.
    pub fn create(&self, object: &Value) -> Result<Value, Box<Status>> {
        let (kind, namespace) = self.place(object)?;
        let path = format!("{}?fieldValidation=Strict", kind.path(namespace, ""));
        self.send("POST", &path, "application/json", &object.to_string())
    }

    /// Creates an object of a manifest, or makes it like that.
    pub fn apply(&self, object: &Value) -> Result<Value, Box<Status>> {
        let (kind, namespace) = self.place(object)?;
        let path = kind.path(namespace, object["metadata"]["name"].as_str().expect("a name"));
        let path = format!("{path}?fieldManager=test&force=true&fieldValidation=Strict");
        let mut object = object.clone();
        // The server's own record, if this was read from there.
        object["metadata"].as_object_mut().expect("metadata").remove("managedFields");
        self.send("PATCH", &path, "application/apply-patch+yaml", &object.to_string())
    }

    fn place<'a>(&self, object: &'a Value) -> Result<(Kind, &'a str), Box<Status>> {
        let text = |value: &'a Value| value.as_str().expect("text");
        let (version, kind) = (text(&object["apiVersion"]), text(&object["kind"]));
        let group_path = if version.contains('/') { format!("/apis/{version}") } else { format!("/api/{version}") };
        Ok((self.kind(Some(&group_path), kind)?, object["metadata"]["namespace"].as_str().unwrap_or("default")))
    }

    /// Asks the server which kinds it has, if this one is new.
    fn kind(&self, group_path: Option<&str>, name: &str) -> Result<Kind, Box<Status>> {
        let mut kinds = self.kinds.lock().expect("the kinds");
        for is_current in [false, true] {
            if is_current {
                *kinds = self.all_kinds(group_path)?;
            }
            let is_it =
                |kind: &&Kind| group_path.is_none_or(|path| path == kind.group_path) && kind.names.contains(name);
            if let Some(kind) = kinds.iter().find(is_it) {
                return Ok(kind.clone());
            }
        }
        Err(Status::failure(&format!("the server has no kind {name}"), "NotFound").into())
    }

    /// Also those of a version that the server does not prefer.
    fn all_kinds(&self, group_path: Option<&str>) -> Result<Vec<Kind>, Box<Status>> {
        let groups = self.send("GET", "/apis", "", "")?;
        let preferred =
            |group: &Value| format!("/apis/{}", group["preferredVersion"]["groupVersion"].as_str().expect("a version"));
        let mut paths = vec!["/api/v1".to_owned()];
        paths.extend(groups["groups"].as_array().expect("groups").iter().map(preferred));
        paths.extend(group_path.filter(|&path| !paths.iter().any(|known| known == path)).map(str::to_owned));
        let mut kinds = Vec::new();
        for path in paths {
            // A group vanishes with its last definition.
            let Ok(list) = self.send("GET", &path, "", "") else { continue };
            let resources = list["resources"].as_array().expect("resources").iter();
            kinds.extend(resources.filter_map(|resource| Kind::new(&path, resource)));
        }
        Ok(kinds)
    }

    /// Whether the server is ready, or why not.
    pub fn readiness(&self) -> Result<(), String> {
        let request = http::Request::get("/readyz?verbose").body(Vec::new()).expect("a request");
        self.runtime.block_on(self.client.request_text(request)).map(drop).map_err(|error| error.to_string())
    }

    /// Sends a request whose answer is JSON. Repeats one that has not reached the server.
    pub fn send(&self, method: &str, path: &str, content_type: &str, body: &str) -> Result<Value, Box<Status>> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let request = http::Request::builder().method(method).uri(path).header("content-type", content_type);
            let request = request.body(body.as_bytes().to_vec()).expect("a request");
            match self.runtime.block_on(self.client.request(request)) {
                Ok(answer) => return Ok(answer),
                Err(Error::Api(status)) => return Err(status),
                Err(error) => assert!(Instant::now() < deadline, "{method} {path}: {error}"),
            }
            thread::sleep(Duration::from_millis(100));
        }
    }
}

impl Kind {
    /// `None` for a part of an object, such as its status.
    fn new(group_path: &str, resource: &Value) -> Option<Kind> {
        let text = |field: &str| resource[field].as_str().unwrap_or_default().to_owned();
        let plural = text("name");
        let group = group_path.split('/').nth(2).unwrap_or_default();
        let singular = text("kind").to_lowercase();
        let mut names: HashSet<_> = [&plural, &singular].map(|name| format!("{name}.{group}")).into();
        names.extend([plural.clone(), singular, text("kind")]);
        let short = resource["shortNames"].as_array().into_iter().flatten().filter_map(Value::as_str);
        names.extend(short.map(str::to_owned));
        let is_namespaced = resource["namespaced"] == true;
        (!plural.contains('/')).then(|| Kind { group_path: group_path.to_owned(), plural, names, is_namespaced })
    }

    fn path(&self, namespace: &str, name: &str) -> String {
        let namespace = if self.is_namespaced { format!("/namespaces/{namespace}") } else { String::new() };
        let name = if name.is_empty() { String::new() } else { format!("/{name}") };
        format!("{}{namespace}/{}{name}", self.group_path, self.plural)
    }
}
