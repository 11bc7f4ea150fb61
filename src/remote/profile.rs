//! The profile that `login` saves: the endpoints, the CA certificate and the session token.
//!
//! The profile contains the certificate itself rather than its path. It therefore works from any
//! directory, and replacing the file later does not change which CA is trusted.

use crate::env::PROFILE_VARIABLE;
use crate::secrets::env_var;
use crate::suggest::quote_path;
use anyhow::{Context as _, anyhow, bail};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fs::{DirBuilder, File};
use std::io::{ErrorKind, Read as _};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use tertulia_base::files::replace_file;
use tertulia_client::Endpoint;
use zeroize::Zeroizing;

#[derive(Serialize, Deserialize)]
pub(super) struct Profile {
    /// Never empty.
    pub endpoints: Vec<Endpoint>,
    /// The CA certificate as PEM. `None` selects the system's CA bundle.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca: Option<String>,
    pub username: String,
    #[serde(serialize_with = "serialize_token", deserialize_with = "deserialize_token")]
    pub token: Zeroizing<String>,
}

fn serialize_token<S: Serializer>(
    token: &Zeroizing<String>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(token)
}

fn deserialize_token<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Zeroizing<String>, D::Error> {
    String::deserialize(deserializer).map(Zeroizing::new)
}

/// Returns the profile path from the flag, the environment variable or the user's config directory,
/// in that order.
pub(super) fn resolve_path(flag: Option<&Path>) -> anyhow::Result<PathBuf> {
    if let Some(path) = flag {
        return Ok(path.to_owned());
    }
    if let Some(path) = env_var(PROFILE_VARIABLE) {
        return Ok(path.into());
    }
    // The XDG specification requires relative paths to be ignored.
    let config_dir = env_var("XDG_CONFIG_HOME").map(PathBuf::from).filter(|p| p.is_absolute());
    let config_dir = config_dir.or_else(|| Some(PathBuf::from(env_var("HOME")?).join(".config")));
    let config_dir = config_dir.ok_or_else(|| {
        anyhow!("HOME is not set; specify a profile file with --profile or {PROFILE_VARIABLE}")
    })?;
    Ok(config_dir.join("tertulia/profile.json"))
}

impl Profile {
    /// Reads the profile, or returns `None` if the file does not exist. Rejects a file that other
    /// users can access, because it contains a session token.
    pub(super) fn read(path: &Path) -> anyhow::Result<Option<Self>> {
        let mut file = match File::open(path) {
            Ok(file) => file,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error).with_context(|| path.display().to_string()),
        };
        let display_path = path.display();
        let file_arg = quote_path(path);
        if file.metadata()?.permissions().mode() & 0o077 != 0 {
            bail!(
                "profile {display_path} is accessible to other users; run `chmod 600 {file_arg}`"
            );
        }
        let mut text = Zeroizing::new(String::new());
        file.read_to_string(&mut text).with_context(|| display_path.to_string())?;
        let remedy = format!("run `rm {file_arg}` and log in again");
        let profile: Self = serde_json::from_str(&text).map_err(|error| {
            // Report only the line number, because the parser's message could quote the token.
            anyhow!("line {} of profile {display_path} is invalid; {remedy}", error.line())
        })?;
        if profile.endpoints.is_empty() {
            bail!("profile {display_path} has no endpoints; {remedy}");
        }
        Ok(Some(profile))
    }

    /// Writes the profile atomically, readable only by its owner.
    pub(super) fn write(&self, path: &Path) -> anyhow::Result<()> {
        if let Some(parent) = path.parent().filter(|parent| !parent.as_os_str().is_empty()) {
            let result = DirBuilder::new().recursive(true).mode(0o700).create(parent);
            result.with_context(|| parent.display().to_string())?;
        }
        let mut text = Zeroizing::new(serde_json::to_vec_pretty(self)?);
        text.push(b'\n');
        Ok(replace_file(path, &text, 0o600)?)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use std::fs::{self, Permissions};

    fn profile() -> Profile {
        Profile {
            endpoints: vec![Endpoint::parse("https://localhost:7420").unwrap()],
            ca: Some("PEM\n".to_owned()),
            username: "alice".to_owned(),
            token: Zeroizing::new("tts_secret".to_owned()),
        }
    }

    #[test]
    fn profile_must_be_private_to_its_owner() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("new/profile.json");
        assert!(Profile::read(&path).unwrap().is_none());
        profile().write(&path).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        let read = Profile::read(&path).unwrap().unwrap();
        assert_eq!((read.endpoints, &**read.token), (profile().endpoints, "tts_secret"));
        fs::set_permissions(&path, Permissions::from_mode(0o640)).unwrap();
        let error = Profile::read(&path).err().unwrap().to_string();
        assert!(error.contains("chmod 600"), "{error}");
    }

    #[test]
    fn corrupt_profile_is_rejected_without_leaking_the_token() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("profile.json");
        profile().write(&path).unwrap();
        let text = fs::read_to_string(&path).unwrap();
        for broken in [
            text.replace("\"tts_secret\"", "[\"tts_secret\"]"),
            text.replace("\"https://localhost:7420\"", "\"tts_secret\""),
            text.replace("\"https://localhost:7420\"", ""),
            text.replace('}', ""),
        ] {
            fs::write(&path, broken).unwrap();
            let error = format!("{:#}", Profile::read(&path).err().unwrap());
            assert!(error.contains("log in again") && !error.contains("tts_"), "{error}");
        }
    }
}
