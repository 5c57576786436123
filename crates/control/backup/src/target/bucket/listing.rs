//! Reads a list page by page.
//!
//! A page counts only when it has arrived whole. So a list that breaks off goes on with that page, and gives no name
//! twice. A list is never taken for shorter than it is, because a prune would delete what the rest still needs.

use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::Path;
use serde::Deserialize;

use super::Bucket;
use super::failure::{Failure, root_name};
use super::transport::{Document, WantsDocument};
use crate::BackupError;

/// How far a list goes below its directory.
#[derive(Clone, Copy, PartialEq)]
pub enum Depth {
    /// The list names the directories, and not what they contain.
    Top,
    All,
}

/// An answer to `ListObjectsV2`.
#[derive(Deserialize)]
pub struct Page {
    #[serde(default, rename = "Contents")]
    pub objects: Vec<Object>,
    #[serde(default, rename = "CommonPrefixes")]
    pub directories: Vec<Directory>,
    #[serde(default, rename = "IsTruncated")]
    is_truncated: String,
    /// Asks for the next page. Empty on the last page.
    #[serde(default, rename = "NextContinuationToken")]
    next_token: String,
}

#[derive(Deserialize)]
pub struct Object {
    #[serde(rename = "Key")]
    pub key: String,
    #[serde(rename = "Size")]
    pub length_bytes: Option<u64>,
}

#[derive(Deserialize)]
pub struct Directory {
    #[serde(rename = "Prefix")]
    prefix: String,
}

impl Bucket {
    /// Gives each page of a directory to `visit`. The name of the directory is empty, or ends with `/`.
    pub(super) fn for_each_page(
        &self,
        directory: &str,
        depth: Depth,
        mut visit: impl FnMut(&Page) -> Result<(), BackupError>,
    ) -> Result<(), BackupError> {
        let prefix = format!("{}{directory}", self.prefix);
        let mut options = PaginatedListOptions::default();
        options.extensions.insert(WantsDocument);
        if depth == Depth::Top {
            options.delimiter = Some("/".into());
        }
        loop {
            let page = self.request(async || self.fetch_page(&prefix, options.clone()).await);
            let page = page.map_err(|failure| self.unusable(failure))?;
            if options.page_token.as_ref() == Some(&page.next_token) {
                return Err(self.unusable(Failure::NotS3("it gives one page of a list again and again")));
            }
            visit(&page)?;
            if page.next_token.is_empty() {
                return Ok(());
            }
            options.page_token = Some(page.next_token);
        }
    }

    /// Asks once whether the bucket lists a key. It is the first of all keys that begin with it.
    pub(super) async fn is_listed(&self, key: &Path) -> Result<bool, Failure> {
        let mut options = PaginatedListOptions::default();
        options.extensions.insert(WantsDocument);
        let page = self.fetch_page(key.as_ref(), options).await?;
        Ok(page.objects.iter().any(|object| object.key == key.as_ref()))
    }

    async fn fetch_page(&self, prefix: &str, options: PaginatedListOptions) -> Result<Page, Failure> {
        let prefix = (!prefix.is_empty()).then_some(prefix);
        let answer = self.client.store().list_paginated(prefix, options).await?;
        let Document(document) = answer.result.extensions.get().expect("the transport adds the document");
        Page::parse(document)
    }
}

impl Page {
    fn parse(document: &[u8]) -> Result<Page, Failure> {
        // The root is `ListBucketResult`, or a variant of that name.
        if root_name(document).is_some_and(|root| !root.contains("List")) {
            return Err(Failure::NotS3("its answer is not a list"));
        }
        // A key can contain a zero, which XML cannot. Another control character leaves the key out just as well.
        let text = String::from_utf8_lossy(document).replace("&#x0;", "&#1;").replace("&#0;", "&#1;");
        let page: Page = quick_xml::de::from_str(&text).map_err(Failure::broken)?;
        if page.is_truncated.trim().eq_ignore_ascii_case("true") && page.next_token.is_empty() {
            return Err(Failure::NotS3("it gives only the first page of a list"));
        }
        Ok(page)
    }
}

impl Directory {
    /// The key without the `/` at its end.
    pub fn key(&self) -> &str {
        self.prefix.strip_suffix('/').unwrap_or(&self.prefix)
    }
}

/// The name that a key has below a prefix. `None` for a key that is not a path, such as `a//b`, `../a` or `a/`. Only
/// other programs store such keys, and the library cannot make requests for them.
pub fn name_of<'a>(key: &'a str, prefix: &str) -> Option<&'a str> {
    let name = key.strip_prefix(prefix)?;
    let path = Path::parse(name).ok()?;
    (!name.is_empty() && path.as_ref() == name).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stray_keys_are_left_out() {
        let keys =
            ["p/a//b", "p/../b", "p/a/", "p/", "p//a", "q/a", "p/a&#x1;", "p/&#x0;", "p/a&#10;", "p/a/b", "p/c "];
        let contents = keys.map(|key| format!("<Contents><Key>{key}</Key><Size>1</Size></Contents>")).concat();
        let page = Page::parse(format!("<ListBucketResult>{contents}</ListBucketResult>").as_bytes()).unwrap();
        let names: Vec<&str> = page.objects.iter().filter_map(|object| name_of(&object.key, "p/")).collect();
        assert_eq!(names, ["a/b", "c "]);
    }

    #[test]
    fn incomplete_list_is_no_short_list() {
        let whole = "<?xml version=\"1.0\"?><ListBucketResult><Contents><Key>a</Key></Contents></ListBucketResult>";
        assert!(Page::parse(whole.as_bytes()).is_ok());
        for length in 0..whole.len() {
            assert!(Page::parse(&whole.as_bytes()[..length]).is_err_and(|failure| failure.may_pass()), "{length}");
        }
        assert!(Page::parse(b"<html><body>Log in</body></html>").is_err());
        assert!(Page::parse(b"<ListBucketResult><IsTruncated>true</IsTruncated></ListBucketResult>").is_err());
    }
}
