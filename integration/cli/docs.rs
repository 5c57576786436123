//! The documentation: every link leads somewhere, every page is in the table of contents, and every alert is explained.

use std::fs;
use std::path::{Path, PathBuf};

use support::paths::repository;

#[test]
fn links_in_documentation_lead_to_files_and_headings() {
    let mut broken = Vec::new();
    for page in pages() {
        let text = prose(&page);
        // What follows `](` up to the closing bracket: links and pictures.
        for link in text.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
            if link.starts_with("https://") {
                continue;
            }
            let (file, heading) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { page.clone() } else { page.parent().unwrap().join(file) };
            if !target.exists() || !heading.is_empty() && !anchors(&target).contains(&heading.to_owned()) {
                broken.push(format!("{}: {link}", page.display()));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn every_page_is_in_the_table_of_contents() {
    let docs = root().join("docs");
    let contents = fs::read_to_string(docs.join("SUMMARY.md")).unwrap();
    let mut missing = Vec::new();
    for page in pages_below(&docs) {
        let name = page.strip_prefix(&docs).unwrap().to_str().unwrap();
        let is_listed_elsewhere = name == "SUMMARY.md" || is_decision(&page);
        if !is_listed_elsewhere && !contents.contains(&format!("({name})")) {
            missing.push(name.to_owned());
        }
    }
    assert!(missing.is_empty(), "SUMMARY.md lacks {missing:#?}");
}

#[test]
fn every_decision_is_in_the_index() {
    let decisions = root().join("docs/decisions");
    let index = fs::read_to_string(decisions.join("README.md")).unwrap();
    for page in pages_below(&decisions).iter().filter(|page| is_decision(page)) {
        let name = page.file_name().unwrap().to_str().unwrap();
        assert!(index.contains(&format!("({name})")), "docs/decisions/README.md lacks {name}");
    }
}

#[test]
fn every_alert_has_a_heading() {
    let rules = fs::read_to_string(root().join("deploy/monitoring/alerts.yaml")).unwrap();
    let alerts: Vec<&str> = rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
    assert!(!alerts.is_empty(), "alerts were not found");
    let headings = anchors(&root().join("docs/failures/alerts.md"));
    for alert in alerts {
        assert!(headings.contains(&alert.to_lowercase()), "docs/failures/alerts.md lacks a heading {alert}");
    }
}

fn root() -> &'static Path {
    repository()
}

/// The pages in the repository's root, and all pages below `docs`.
fn pages() -> Vec<PathBuf> {
    let mut pages: Vec<PathBuf> = entries(root()).filter(|path| is_page(path)).collect();
    pages.extend(pages_below(&root().join("docs")));
    assert!(pages.len() > 20, "pages were not found: {pages:?}");
    pages
}

/// The pages in a directory and in its subdirectories.
fn pages_below(directory: &Path) -> Vec<PathBuf> {
    let mut pages = Vec::new();
    for path in entries(directory) {
        if path.is_dir() {
            pages.extend(pages_below(&path));
        } else if is_page(&path) {
            pages.push(path);
        }
    }
    pages
}

fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path())
}

fn is_page(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "md")
}

/// Whether a page is a numbered decision. The index of decisions lists these pages, and `SUMMARY.md` does not.
fn is_decision(page: &Path) -> bool {
    page.parent().unwrap().ends_with("decisions") && !page.ends_with("README.md")
}

/// A page without its blocks of code.
fn prose(page: &Path) -> String {
    let text = fs::read_to_string(page).unwrap();
    text.split("```").step_by(2).collect()
}

/// What code hosts and mdBook make of a page's headings.
fn anchors(page: &Path) -> Vec<String> {
    let anchor = |heading: &str| {
        let heading = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        heading.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).collect()
    };
    prose(page).lines().filter(|line| line.starts_with('#')).map(anchor).collect()
}
