//! The content of a backup file: one JSON object in each encrypted chunk. The manifest comes first,
//! then the messages, and last the definitions, which can grow while the messages are read.
//!
//! This format is frozen. Later versions must read it.

use super::catalog::Catalog;
use super::definition::Kind;
use crate::progress::progress_bar;
use anyhow::{Context as _, anyhow, bail, ensure};
use indicatif::{HumanBytes, ProgressBar};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use tertulia_base::rng::{Rng, SystemRng};
use tertulia_protocol::backup::Message;
use tertulia_protocol::stream::StreamKind;
use tertulia_security::backup::{COST_LOG2, ReadError, Reader, Writer};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// The version of the chunks. A new setting or field of a definition does not increase it, because
/// an earlier release rejects a definition that it does not understand.
const FORMAT: u32 = 1;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Chunk {
    Manifest(Manifest),
    Messages { kind: StreamKind, name: String, messages: Vec<Message> },
    Definitions(Value),
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Manifest {
    format: u32,
    /// Random, in hexadecimal.
    pub(super) id: String,
    /// The cluster's time when the backup began.
    started_at_ms: u64,
    /// The version of Tertulia that wrote the file.
    written_by: String,
    /// Always true in a new backup. An existing one may lack it, which means false.
    enforces_owner_rules: Option<bool>,
}

impl Manifest {
    /// Returns whether the backup's cluster rejected the requests that break an owner rule.
    pub(super) fn enforces_owner_rules(&self) -> bool {
        self.enforces_owner_rules == Some(true)
    }
}

/// What a backup contains.
pub(super) struct Summary {
    pub(super) manifest: Manifest,
    pub(super) catalog: Catalog,
    messages: usize,
}

impl Summary {
    fn started_at(&self) -> String {
        let time = OffsetDateTime::from_unix_timestamp(
            (self.manifest.started_at_ms / 1_000).cast_signed(),
        );
        time.ok().and_then(|it| it.format(&Rfc3339).ok()).unwrap_or_default()
    }

    pub(super) fn to_report(&self) -> Report {
        Report {
            id: self.manifest.id.clone(),
            started_at: self.started_at(),
            written_by: self.manifest.written_by.clone(),
            messages: self.messages,
            definitions: Kind::ALL.map(|kind| (kind.list(), self.catalog.of(kind).count())).into(),
            warnings: None,
            resume_commands: None,
            failures: None,
        }
    }
}

/// The JSON output of the backup commands.
#[derive(Serialize)]
pub(super) struct Report {
    pub id: String,
    pub started_at: String,
    pub written_by: String,
    pub messages: usize,
    /// The length of each list of definitions.
    #[serde(flatten)]
    pub definitions: BTreeMap<String, usize>,
    /// Only for a new backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warnings: Option<BTreeSet<String>>,
    /// Only for a restore.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resume_commands: Option<Vec<String>>,
    /// Only for an incomplete restore: the error of each object that it could not finish.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failures: Option<BTreeMap<String, String>>,
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let plural = |count| if count == 1 { "" } else { "s" };
        write!(f, "{} message{}", self.messages, plural(self.messages))?;
        for kind in Kind::ALL {
            let count = self.catalog.of(kind).count();
            let name = kind.name().replace('_', " ");
            if count > 0 {
                write!(f, ", {count} {}{}", name.replace("api", "API"), plural(count))?;
            }
        }
        write!(f, "\nthe backup began at {}", self.started_at())
    }
}

/// Deletes a file when dropped, unless it has been renamed.
struct Temporary(PathBuf);

impl Drop for Temporary {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

/// Returns the file that a new backup may create or replace, after following symbolic links.
fn resolve_destination(path: &Path) -> anyhow::Result<PathBuf> {
    const NOT_A_FILE: &str = "it is not a regular file; choose another name";
    ensure!(path.as_os_str() != "-", "a backup cannot go to standard output; name a regular file");
    if path.symlink_metadata().is_err() {
        return Ok(path.to_owned());
    }
    let metadata = path.metadata().ok().filter(|it| it.is_file()).context(NOT_A_FILE)?;
    // This is less than a header, so the reader checks only the file type.
    let start = File::open(path)?.take(32);
    ensure!(
        metadata.len() == 0 || matches!(Reader::new(start, ""), Err(ReadError::Truncated)),
        "it exists and is not a Tertulia backup; choose another name, or delete it first"
    );
    Ok(path.canonicalize()?)
}

/// A backup that is being written. It gets its name only when it is complete.
pub(super) struct NewBackup {
    writer: Writer<File>,
    temporary: Temporary,
    path: PathBuf,
    pub(super) manifest: Manifest,
    messages: usize,
    bytes: u64,
    progress: ProgressBar,
}

impl NewBackup {
    pub(super) fn create(
        path: &Path,
        passphrase: &str,
        started_at_ms: u64,
    ) -> anyhow::Result<Self> {
        let context = || format!("cannot write {}", path.display());
        let path = resolve_destination(path).with_context(context)?;
        let id = format!("{:016x}", (&SystemRng as &dyn Rng).u64());
        let temporary = path.with_added_extension(format!("{id}.partial"));
        let file = File::options().write(true).create_new(true).mode(0o600).open(&temporary);
        let file = file.with_context(context)?;
        let temporary = Temporary(temporary);
        let writer = Writer::new(file, passphrase, COST_LOG2, &SystemRng).with_context(context)?;
        let written_by = env!("CARGO_PKG_VERSION").to_owned();
        let manifest = Manifest {
            format: FORMAT,
            id,
            started_at_ms,
            written_by,
            enforces_owner_rules: Some(true),
        };
        let progress = progress_bar(None);
        let mut backup =
            Self { writer, temporary, path, manifest, messages: 0, bytes: 0, progress };
        backup.write(&Chunk::Manifest(backup.manifest.clone())).map(|()| backup)
    }

    pub(super) fn write(&mut self, chunk: &Chunk) -> anyhow::Result<()> {
        let json = serde_json::to_vec(chunk)?;
        self.writer
            .write(&json)
            .with_context(|| format!("cannot write {}", self.path.display()))?;
        if let Chunk::Messages { messages, .. } = chunk {
            self.messages += messages.len();
        }
        self.bytes += json.len() as u64;
        let messages = self.messages;
        let bytes = HumanBytes(self.bytes);
        self.progress.set_message(format!("backing up: {messages} messages, {bytes}"));
        Ok(())
    }

    /// Writes the definitions, and makes the file durable under its name.
    pub(super) fn finish(mut self, catalog: Catalog) -> anyhow::Result<Summary> {
        for batch in catalog.batches() {
            self.write(&Chunk::Definitions(batch.to_lists()))?;
        }
        let Self { writer, temporary, path, manifest, messages, .. } = self;
        let directory = path.parent().filter(|it| !it.as_os_str().is_empty());
        let commit = || {
            writer.finish()?.sync_all()?;
            std::fs::rename(&temporary.0, &path)?;
            File::open(directory.unwrap_or(Path::new(".")))?.sync_all()
        };
        commit().with_context(|| format!("cannot write {}", path.display()))?;
        Ok(Summary { manifest, catalog, messages })
    }
}

/// A backup that is being read.
pub(super) struct Backup {
    reader: Reader<File>,
    pub(super) manifest: Manifest,
    progress: ProgressBar,
}

impl Backup {
    /// Opens a backup. `activity` labels the progress bar.
    pub(super) fn open(
        path: &Path,
        passphrase: &str,
        activity: &'static str,
    ) -> anyhow::Result<Self> {
        let file = File::open(path)?;
        let progress = progress_bar(Some(file.metadata()?.len())).with_message(activity);
        let mut reader = Reader::new(file, passphrase)?;
        let Some(Chunk::Manifest(manifest)) = read_chunk(&mut reader)? else {
            bail!("the backup has no manifest");
        };
        ensure!(
            manifest.format == FORMAT,
            "the backup needs Tertulia {} or later; upgrade",
            manifest.written_by
        );
        Ok(Self { reader, manifest, progress })
    }

    /// Returns the next chunk, or `None` at the end.
    pub(super) fn read(&mut self) -> anyhow::Result<Option<Chunk>> {
        self.progress.set_position(self.reader.offset());
        read_chunk(&mut self.reader)
    }
}

fn read_chunk(reader: &mut Reader<File>) -> anyhow::Result<Option<Chunk>> {
    // The parser's own message could quote a message or a credential.
    let unknown =
        |_| anyhow!("the backup has content that this version cannot read; upgrade Tertulia");
    reader.read()?.map(|json| serde_json::from_slice(&json).map_err(unknown)).transpose()
}

/// Reads and checks a whole backup.
pub(super) fn verify(path: &Path, passphrase: &str) -> anyhow::Result<Summary> {
    let read = || {
        let mut backup = Backup::open(path, passphrase, "verifying")?;
        let mut catalog = Catalog::default();
        let mut count = 0;
        while let Some(chunk) = backup.read()? {
            match chunk {
                Chunk::Manifest(_) => bail!("the backup has two manifests"),
                Chunk::Messages { messages, .. } => count += messages.len(),
                Chunk::Definitions(lists) => catalog.extend(lists)?,
            }
        }
        Ok(Summary { manifest: backup.manifest, catalog, messages: count })
    };
    read().with_context(|| format!("cannot read {}", path.display()))
}
