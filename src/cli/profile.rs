//! Finds, reads and writes the profile that `login` saves.

use crate::suggest::quote_path;
use anyhow::anyhow;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use tertulia_base::files::replace_file;
use tertulia_client::env::PROFILE_VARIABLE;
use tertulia_client::{Profile, ProfileError};
use zeroize::Zeroizing;

/// Returns the profile path from the flag, the environment variable or the user's config directory,
/// in that order.
pub(super) fn resolve_path(flag: Option<&Path>) -> anyhow::Result<PathBuf> {
    flag.map(Path::to_owned).or_else(Profile::default_path).ok_or_else(|| {
        anyhow!("HOME is not set; specify a profile file with --profile or {PROFILE_VARIABLE}")
    })
}

/// Like [`Profile::read`], with a remedy in each error.
pub(super) fn read(path: &Path) -> anyhow::Result<Option<Profile>> {
    let name = path.display();
    let file_arg = quote_path(path);
    let remedy = format!("run `rm {file_arg}` and log in again");
    Profile::read(path).map_err(|error| match error {
        ProfileError::Io(error) => anyhow!(error).context(name.to_string()),
        ProfileError::NotPrivate => {
            anyhow!("profile {name} is accessible to other users; run `chmod 600 {file_arg}`")
        }
        ProfileError::InvalidLine(line) => {
            anyhow!("line {line} of profile {name} is invalid; {remedy}")
        }
        ProfileError::NoEndpoints => anyhow!("profile {name} has no endpoints; {remedy}"),
    })
}

/// Writes the profile atomically, readable only by its owner.
pub(super) fn write(profile: &Profile, path: &Path) -> anyhow::Result<()> {
    if let Some(parent) = path.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        let result = DirBuilder::new().recursive(true).mode(0o700).create(parent);
        result.map_err(|error| {
            anyhow!(
                "cannot create {}: {error}; specify another profile file with --profile or \
                 {PROFILE_VARIABLE}",
                parent.display()
            )
        })?;
    }

    let mut text = Zeroizing::new(serde_json::to_vec_pretty(profile)?);
    text.push(b'\n');
    Ok(replace_file(path, &text, 0o600)?)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt as _;
    use tertulia_api_types::scalars::Secret;
    use tertulia_client::Endpoint;

    fn profile() -> Profile {
        Profile {
            loopback_only: false,
            endpoints: vec![Endpoint::parse("https://localhost:7420").unwrap()],
            ca: Some("PEM\n".to_owned()),
            username: "alice".to_owned(),
            token: Secret::new("tts_secret"),
        }
    }

    #[test]
    fn profile_must_be_private_to_its_owner() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("new/profile.json");
        assert!(read(&path).unwrap().is_none());
        write(&profile(), &path).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        let saved = read(&path).unwrap().unwrap();
        assert_eq!((saved.endpoints, saved.token.as_str()), (profile().endpoints, "tts_secret"));
        fs::set_permissions(&path, Permissions::from_mode(0o640)).unwrap();
        let error = read(&path).err().unwrap().to_string();
        assert!(error.contains("chmod 600"), "{error}");
    }

    #[test]
    fn corrupt_profile_is_rejected_without_leaking_the_token() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("profile.json");
        write(&profile(), &path).unwrap();
        let text = fs::read_to_string(&path).unwrap();
        for broken in [
            text.replace("\"tts_secret\"", "[\"tts_secret\"]"),
            text.replace("\"https://localhost:7420\"", "\"tts_secret\""),
            text.replace("\"https://localhost:7420\"", ""),
            text.replace('}', ""),
        ] {
            fs::write(&path, broken).unwrap();
            let error = format!("{:#}", read(&path).err().unwrap());
            assert!(error.contains("log in again") && !error.contains("tts_"), "{error}");
        }
    }
}
