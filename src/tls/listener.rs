//! The TLS configuration of a listener, which is built from its files.

use std::sync::Arc;

use parking_lot::RwLock;

use super::expiry::Expiry;
use super::files::{Error, FileContents, Files, ParsedFiles};
use super::watch::Reloadable;

type Build<C> = Box<dyn Fn(ParsedFiles) -> Result<C, String> + Send + Sync>;

/// A listener's configuration of the type `C`, which is built again when its files change.
pub struct Listener<C> {
    name: &'static str,
    files: Files,
    build: Build<C>,
    current: RwLock<(Arc<C>, Expiry)>,
}

impl<C> Listener<C> {
    /// Reads the files, and builds the first configuration. Also returns the files' contents.
    pub(super) fn open(
        name: &'static str,
        files: Files,
        build: Build<C>,
    ) -> Result<(Self, FileContents), Error> {
        let contents = files.read()?;
        let current = RwLock::new(Self::parse(&files, &contents, &build)?);
        Ok((Self { name, files, build, current }, contents))
    }

    /// Returns the configuration for a new connection.
    pub(super) fn config(&self) -> Arc<C> {
        self.current.read().0.clone()
    }

    fn parse(
        files: &Files,
        contents: &FileContents,
        build: &Build<C>,
    ) -> Result<(Arc<C>, Expiry), Error> {
        let parsed = files.parse(contents)?;
        let expiry = Expiry::from_files(&parsed, files)?;
        let config = build(parsed).map_err(|why| Error::new(&files.certificate, why))?;
        Ok((Arc::new(config), expiry))
    }
}

impl<C: Send + Sync + 'static> Reloadable for Listener<C> {
    fn listener_name(&self) -> &'static str {
        self.name
    }

    fn files(&self) -> &Files {
        &self.files
    }

    fn reload(&self, contents: &FileContents) -> Result<(), Error> {
        let made = Self::parse(&self.files, contents, &self.build)?;
        *self.current.write() = made;
        Ok(())
    }

    fn expiry(&self) -> Expiry {
        self.current.read().1.clone()
    }
}
