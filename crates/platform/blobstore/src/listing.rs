//! Listings in path order, one page at a time.
//!
//! Each page is an operation with its own deadline and retries, so a listing may be of any length, and a caller that needs
//! only a range of names pays only for that range. A listing is no snapshot: it shows every object that exists throughout.

use std::sync::Arc;

use futures::TryStreamExt;
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::Path;

use crate::s3_uploads::S3Uploads;
use crate::{BlobError, BlobStore, Listed, directory};

/// The most objects that S3 lists or deletes in one request.
pub const PAGE_OBJECTS: usize = 1000;

/// The listing interface of a cloud store.
#[derive(Clone)]
pub(crate) struct Paged {
    pub store: Arc<dyn PaginatedListStore>,
    /// The prefix of the store's address.
    pub root: Path,
    /// False for S3 Express, which neither sorts a listing nor starts it at a name.
    pub ordered: bool,
    pub uploads: Option<Arc<S3Uploads>>,
}

impl std::fmt::Debug for Paged {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Paged({})", self.root)
    }
}

/// A listing in progress; see [`BlobStore::listing`].
#[derive(Debug)]
pub struct Listing<'a> {
    store: &'a BlobStore,
    directory: Path,
    after: Path,
    page_objects: usize,
    /// Cloud stores: continuation token.
    token: Option<String>,
    /// Directory stores: paths still to visit, in descending order.
    pending: Vec<String>,
    done: bool,
}

impl BlobStore {
    /// The names of the directories with objects directly below `directory`. Takes one request for each.
    ///
    /// # Errors
    /// Timeout or failure of the store.
    pub async fn subdirectories(&self, directory: &str) -> Result<Vec<String>, BlobError> {
        // More than one, for stores that ignore the start of a listing.
        const PAGE: usize = 100;
        let (mut names, mut after) = (Vec::new(), String::new());
        loop {
            let page = self.listing(directory, &after, PAGE).next_page().await?;
            // A foreign name may change when it is converted to a path, and must not be visited for ever.
            let Some(first) = page.into_iter().flatten().find(|object| object.path > after) else {
                return Ok(names);
            };
            after = match first
                .path
                .get(directory.len() + 1..)
                .and_then(|rest| rest.split_once('/'))
            {
                Some((name, _)) => {
                    names.push(name.to_owned());
                    // `0` follows `/`, so this skips the rest of that directory.
                    format!("{directory}/{name}0")
                }
                None => first.path,
            };
        }
    }

    /// Lists the objects below `directory` whose paths sort after `after`, which may be empty. `page_objects` is a hint.
    pub fn listing(&self, directory: &str, after: &str, page_objects: usize) -> Listing<'_> {
        let directory = Path::from(directory);
        Listing {
            store: self,
            pending: vec![as_prefix(&directory)],
            directory,
            after: Path::from(after),
            page_objects: page_objects.clamp(1, PAGE_OBJECTS),
            token: None,
            done: false,
        }
    }
}

pub(crate) fn as_prefix(directory: &Path) -> String {
    match directory.as_ref() {
        "" => String::new(),
        path => format!("{path}/"),
    }
}

impl Listing<'_> {
    /// The next objects, at least one; `None` at the end.
    ///
    /// # Errors
    /// Timeout or failure of the store. Start a new listing then.
    pub async fn next_page(&mut self) -> Result<Option<Vec<Listed>>, BlobError> {
        let store = self.store;
        while !self.done {
            let mut page = match (&store.paged, &store.directory) {
                (Some(paged), _) => self.cloud_page(paged).await?,
                (None, Some(directory)) => self.directory_page(directory).await?,
                (None, None) => self.only_page().await?,
            };
            // Some stores, Azurite among them, ignore the start of a listing.
            page.retain(|object| object.path.as_str() > self.after.as_ref());
            page.sort_unstable_by(|a, b| a.path.cmp(&b.path));
            if !page.is_empty() {
                return Ok(Some(page));
            }
        }
        Ok(None)
    }

    pub(crate) async fn collect(mut self) -> Result<Vec<Listed>, BlobError> {
        let mut all = Vec::new();
        while let Some(page) = self.next_page().await? {
            all.extend(page);
        }
        Ok(all)
    }

    async fn cloud_page(&mut self, paged: &Paged) -> Result<Vec<Listed>, BlobError> {
        let root = as_prefix(&paged.root);
        let prefix = format!("{root}{}", as_prefix(&self.directory));
        let prefix = Some(prefix.as_str()).filter(|prefix| !prefix.is_empty());
        let mut page = Vec::new();
        loop {
            let seeks = paged.ordered && self.token.is_none() && !self.after.as_ref().is_empty();
            let options = PaginatedListOptions {
                offset: seeks.then(|| format!("{root}{}", self.after)),
                max_keys: paged.ordered.then_some(self.page_objects),
                page_token: self.token.clone(),
                ..PaginatedListOptions::default()
            };
            let request = || paged.store.list_paginated(prefix, options.clone());
            let response = self.store.run("list", self.directory.as_ref(), request).await?;
            page.extend(response.result.objects.into_iter().filter_map(|meta| {
                let path = meta.location.as_ref().strip_prefix(&root)?.to_owned();
                Some(Listed {
                    path,
                    ..Listed::of(meta)
                })
            }));
            self.token = response.page_token.filter(|token| !token.is_empty());
            self.done = self.token.is_none();
            if self.done || paged.ordered {
                return Ok(page);
            }
        }
    }

    /// Reads the names of the next subdirectory, or the metadata of the next files.
    async fn directory_page(&mut self, store: &directory::Directory) -> Result<Vec<Listed>, BlobError> {
        let root = &*store.path;
        let is_file = |path: &&String| !path.is_empty() && !path.ends_with('/');
        let files = self
            .pending
            .iter()
            .rev()
            .take(self.page_objects)
            .take_while(is_file)
            .count();
        if files > 0 {
            let paths = self.pending.split_off(self.pending.len() - files);
            let read = || directory::describe(root.to_owned(), paths.clone());
            return self.store.run("list", self.directory.as_ref(), read).await;
        }
        match self.pending.pop() {
            Some(prefix) if directory::is_missing(store, prefix.trim_end_matches('/')) => {}
            Some(prefix) => {
                let read = || {
                    let after = self.after.to_string();
                    let is_wanted =
                        move |path: &str| path > after.as_str() && !directory::is_unfinished(path);
                    directory::children(root.to_owned(), prefix.clone(), is_wanted)
                };
                let children = self.store.run("list", &prefix, read).await?;
                self.pending.extend(children);
            }
            None => self.done = true,
        }
        Ok(Vec::new())
    }

    /// Stores in this process have no pages.
    async fn only_page(&mut self) -> Result<Vec<Listed>, BlobError> {
        self.done = true;
        let read = || {
            self.store
                .store
                .list(Some(&self.directory))
                .map_ok(Listed::of)
                .try_collect()
        };
        self.store.run("list", self.directory.as_ref(), read).await
    }
}
