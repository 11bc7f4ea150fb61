//! The data directory. An existing directory is accepted only if it is empty or holds Tertulia
//! data, and is never cleaned up automatically.

use crate::config::SECRET_VARIABLE;
use crate::member_file::MemberFile;
use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use tertulia_base::files::{FileError, replace_file, replace_file_unsynced};
use tertulia_base::rng::Rng;
use tertulia_security::ClusterSecret;
use tertulia_store::{FileDisk, OpenError, is_out_of_space};
use zeroize::Zeroizing;

/// The name of the store's subdirectory.
pub const STORE_DIR: &str = "store";
/// The CA certificate that clients trust.
pub const CA_FILE: &str = "ca.pem";
/// The generated cluster secret, used if none is configured.
pub const SECRET_FILE: &str = "secret";
/// The default configuration file.
pub const CONFIG_FILE: &str = "tertulia.toml";
/// The token for registering the first administrator. Exists only until that registration.
pub const SETUP_TOKEN_FILE: &str = "setup-token";
/// The address that the node was set to join through. If this file exists, the node never
/// bootstraps a cluster.
pub const JOIN_FILE: &str = "join";
/// The process id of the running node, in decimal.
pub const PID_FILE: &str = "pid";

/// An error accessing the data directory.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// An I/O operation failed.
    #[error(transparent)]
    Io(#[from] FileError),
    /// The directory contains unrelated files, such as `example`.
    #[error(
        "{dir} contains {example:?}, and no Tertulia data; empty it or choose another data_dir"
    )]
    Foreign { dir: PathBuf, example: OsString },
    /// The store's format is too old or too new for this binary.
    #[error(transparent)]
    Format(OpenError),
    /// The cluster secret is missing or invalid.
    #[error("{path}: {reason}")]
    Secret { path: PathBuf, reason: String },
}

fn io_error(path: &Path) -> impl FnOnce(io::Error) -> DataDirError {
    let path = path.to_owned();
    move |error| FileError { path, error }.into()
}

/// Creates the directory with mode 0700, or accepts an existing one that is empty or holds Tertulia
/// data that this binary can read.
///
/// # Errors
/// Returns [`DataDirError`], without changing anything, if the directory is inaccessible or has other
/// contents.
pub fn prepare(dir: &Path) -> Result<(), DataDirError> {
    if inspect(dir)? {
        return make_private(dir).map_err(io_error(dir));
    }
    DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(io_error(dir))
}

/// Checks that [`prepare`] would accept the directory, and returns whether it exists.
pub(super) fn inspect(dir: &Path) -> Result<bool, DataDirError> {
    FileDisk::check_format(&dir.join(STORE_DIR)).map_err(DataDirError::Format)?;
    if MemberFile::is_obsolete(dir) {
        return Err(DataDirError::Format(OpenError::Obsolete));
    }

    match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(io_error(dir)(error)),
        Ok(entries) => {
            let names: Vec<_> = entries.flatten().map(|entry| entry.file_name()).collect();

            // Also accept a directory left by an interrupted start, or provisioned with a config
            // file or secret.
            let known_files =
                [CA_FILE, SECRET_FILE, SETUP_TOKEN_FILE, PID_FILE, JOIN_FILE, CONFIG_FILE];
            let has_tertulia_data =
                names.iter().any(|name| known_files.iter().any(|k| *name == **k))
                    || is_store(&dir.join(STORE_DIR));
            if has_tertulia_data {
                return Ok(true);
            }

            // The root of a dedicated file system contains `lost+found`, which does not count.
            match names.into_iter().filter(|name| name != "lost+found").min() {
                Some(example) => Err(DataDirError::Foreign { dir: dir.to_owned(), example }),
                None => Ok(true),
            }
        }
    }
}

/// Restricts a directory to its owner. A directory owned by another user, such as a group-shared
/// volume, is left unchanged, because the secrets and the store in it have private permissions of
/// their own.
fn make_private(dir: &Path) -> io::Result<()> {
    let metadata = fs::metadata(dir)?;
    if metadata.uid() != rustix::process::geteuid().as_raw() || metadata.mode() & 0o777 == 0o700 {
        return Ok(());
    }
    fs::set_permissions(dir, Permissions::from_mode(0o700))
}

/// Returns whether a directory contains only store files. The directory name alone proves nothing,
/// because other programs use `store` too.
fn is_store(path: &Path) -> bool {
    let names = || FileDisk::FILES.into_iter().chain([FileDisk::BALLAST]);
    let is_store_file = |entry: fs::DirEntry| names().any(|name| entry.file_name() == name);
    fs::read_dir(path).is_ok_and(|entries| entries.flatten().all(is_store_file))
}

/// Writes a small informational file about the node, unless it is already up to date. A full disk
/// must not prevent startup, so in that case the file is overwritten in place, or the failure is
/// logged.
///
/// # Errors
/// Returns [`DataDirError::Io`] for any other write error.
pub fn write_info_file(path: &Path, text: &str, mode: u32) -> Result<(), DataDirError> {
    if fs::read(path).is_ok_and(|old| old == text.as_bytes()) {
        return Ok(());
    }

    // Skip the fsync: every start rewrites the file, and a slow disk must not delay the listener.
    match replace_file_unsynced(path, text.as_bytes(), mode) {
        Err(FileError { error, .. }) if is_out_of_space(&error) => {
            let overwrite_result =
                OpenOptions::new().write(true).open(path).and_then(|mut file| {
                    file.write_all(text.as_bytes())?;
                    file.set_len(text.len() as u64)
                });
            if overwrite_result.is_err() {
                tracing::warn!(file = %path.display(), %error, "failed to write file because the disk is full; it will be missing or stale until the next start");
            }
            Ok(())
        }
        result => Ok(result?),
    }
}

/// Returns whether the directory contains a non-empty store.
pub fn has_data(dir: &Path) -> bool {
    let has_bytes =
        |name| dir.join(STORE_DIR).join(name).metadata().is_ok_and(|file| file.len() > 0);
    FileDisk::FILES.into_iter().any(has_bytes)
}

/// Moves the store to `target`, so that the next start creates a new one.
///
/// # Errors
/// Returns [`DataDirError::Io`] if the rename fails.
pub fn move_store_aside(dir: &Path, target: &Path) -> Result<(), DataDirError> {
    let store = dir.join(STORE_DIR);
    let result = fs::rename(&store, target).and_then(|()| File::open(dir)?.sync_all());
    result.map_err(io_error(&store))?;
    // Free the ballast, because the new store needs the disk space.
    let _ = fs::remove_file(target.join(FileDisk::BALLAST));
    Ok(())
}

/// Loads the cluster secret from `configured` (`TERTULIA_SECRET`) or `file`, or else from the data
/// directory. Generates one there if none exists.
///
/// # Errors
/// Returns [`DataDirError::Secret`] if the secret is missing or invalid, or if `configured` and
/// `file` differ. The error never includes the secret.
pub fn load_secret(
    dir: &Path,
    configured: Option<Zeroizing<String>>,
    file: Option<&Path>,
    rng: &dyn Rng,
) -> Result<ClusterSecret, DataDirError> {
    if let Some(secret) = read_secret(dir, configured, file)? {
        return Ok(secret);
    }

    let secret = ClusterSecret::generate(rng);
    let mut text = secret.to_base64();
    text.push('\n');
    replace_file(&dir.join(SECRET_FILE), text.as_bytes(), 0o600)?;
    Ok(secret)
}

/// Like [`load_secret`], but returns `None` instead of generating a secret.
pub(super) fn read_secret(
    dir: &Path,
    configured: Option<Zeroizing<String>>,
    file: Option<&Path>,
) -> Result<Option<ClusterSecret>, DataDirError> {
    let parse = |text: Zeroizing<String>| parse_secret(&text, Path::new(SECRET_VARIABLE));
    let configured = configured.map(parse).transpose()?;
    if configured.is_some() && file.is_none() {
        return Ok(configured);
    }

    let path = file.map_or_else(|| dir.join(SECRET_FILE), Path::to_owned);
    let invalid = |reason: String| DataDirError::Secret { path: path.clone(), reason };
    let text = match fs::read_to_string(&path) {
        Ok(text) => Zeroizing::new(text),
        Err(error) if error.kind() != io::ErrorKind::NotFound || file.is_some() => {
            return Err(invalid(format!(
                "cannot read the secret: {error}; check secret_file, and that this user can read it"
            )));
        }
        Err(_) if has_data(dir) => {
            let reason = "the secret file is missing, and the existing data cannot be decrypted \
                          without it; restore the file, or pass the secret with --secret-file";
            return Err(invalid(reason.to_owned()));
        }
        Err(_) => return Ok(None),
    };

    let secret = parse_secret(&text, &path)?;
    if configured.is_some_and(|it| it.to_base64() != secret.to_base64()) {
        return Err(invalid(format!(
            "the secret in this file differs from {SECRET_VARIABLE}; unset that variable or \
             secret_file"
        )));
    }
    Ok(Some(secret))
}

fn parse_secret(text: &str, origin: &Path) -> Result<ClusterSecret, DataDirError> {
    ClusterSecret::parse(text.trim()).map_err(|error| DataDirError::Secret {
        path: origin.to_owned(),
        reason: error.to_string(),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use tertulia_base::rng::SystemRng;

    #[test]
    fn prepare_accepts_empty_dir_and_rejects_foreign_dir() {
        let dir = tempfile::tempdir().unwrap();
        let missing = dir.path().join("a/b");
        prepare(&missing).unwrap();
        assert_eq!(fs::metadata(&missing).unwrap().permissions().mode() & 0o777, 0o700);
        prepare(&missing).unwrap();
        // Simulate the root of a dedicated file system.
        fs::create_dir(missing.join("lost+found")).unwrap();
        prepare(&missing).unwrap();
        fs::write(missing.join("notes.txt"), "mine").unwrap();
        let error = prepare(&missing).unwrap_err().to_string();
        assert!(error.contains(r#"contains "notes.txt", and no Tertulia data"#), "{error}");
        drop(FileDisk::open(missing.join(STORE_DIR)).unwrap());
        prepare(&missing).unwrap();
        fs::write(missing.join(STORE_DIR).join("index.js"), "mine").unwrap();
        assert!(matches!(prepare(&missing), Err(DataDirError::Foreign { .. })));
        assert_eq!(fs::read_to_string(missing.join("notes.txt")).unwrap(), "mine");
    }

    #[test]
    fn secret_is_generated_once_with_private_mode() {
        let dir = tempfile::tempdir().unwrap();
        let first = load_secret(dir.path(), None, None, &SystemRng).unwrap();
        let second = load_secret(dir.path(), None, None, &SystemRng).unwrap();
        assert_eq!(*first.to_base64(), *second.to_base64());
        let mode = fs::metadata(dir.path().join(SECRET_FILE)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let missing = dir.path().join("elsewhere");
        let error = load_secret(dir.path(), None, Some(&missing), &SystemRng).err().unwrap();
        assert!(error.to_string().contains("check secret_file"), "{error}");
        let short = Zeroizing::new("c2hvcnQ=".to_owned());
        let error = load_secret(dir.path(), Some(short), None, &SystemRng).err().unwrap();
        assert!(!error.to_string().contains("c2hvcnQ"), "{error}");
    }

    #[test]
    fn secrets_in_the_environment_and_in_a_file_must_match() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("elsewhere");
        let secret = ClusterSecret::generate(&SystemRng).to_base64();
        fs::write(&file, format!("{}\n", *secret)).unwrap();
        let load = |text| load_secret(dir.path(), Some(text), Some(&file), &SystemRng);
        assert_eq!(load(secret.clone()).unwrap().to_base64(), secret);
        let error = load(ClusterSecret::generate(&SystemRng).to_base64()).err().unwrap();
        assert!(error.to_string().contains("differs from TERTULIA_SECRET"), "{error}");
    }
}
