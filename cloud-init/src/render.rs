//! Validates the inputs, and renders the user data from them.

use forest_basics::secret::Secret;
use url::Url;

use crate::cloud_config;
use crate::plan::{CloudInitInputs, CloudInitRenderError, MAX_PASSWORD_BYTES, MAX_USER_DATA_CHARS};

impl CloudInitInputs {
    /// Renders the cloud-init user data. The result contains the share's password and must be kept secret.
    ///
    /// # Errors
    /// Returns [`CloudInitRenderError`] if the machine could not use one of the values, or if the result is too long.
    pub fn render(&self) -> Result<Secret, CloudInitRenderError> {
        validate_password(self.share.password.expose())?;
        validate_username(&self.share.username)?;
        validate_source(&self.share.source)?;
        validate_agent_url(&self.agent.download.url)?;
        for (binary, download) in [("engine", &self.engine.download), ("witness", &self.witness)] {
            let Some(download) = download else { continue };
            reject_url_credentials(binary, &download.url)?;
        }

        let text = cloud_config::render(self)?;
        let length = text.expose().chars().count();
        if length > MAX_USER_DATA_CHARS {
            return Err(CloudInitRenderError::TooLong(length));
        }
        Ok(text)
    }
}

fn validate_password(text: &str) -> Result<(), CloudInitRenderError> {
    let problem = if text.is_empty() {
        "is empty"
    } else if text.len() > MAX_PASSWORD_BYTES {
        "exceeds the CIFS limit of 512 bytes"
    } else if text.contains(['\0', '\n']) || text.ends_with('\r') {
        "must be a single line of text"
    } else {
        return Ok(());
    };
    Err(CloudInitRenderError::Password(problem))
}

fn validate_username(text: &str) -> Result<(), CloudInitRenderError> {
    let problem = if text.is_empty() {
        "is empty"
    } else if text.contains([',', '%', ':']) {
        "contains a comma, a percent sign or a colon, which mount options or HTTP authentication do not allow"
    } else if text.chars().any(char::is_control) {
        "contains a control character"
    } else {
        return Ok(());
    };
    Err(CloudInitRenderError::Username(problem))
}

fn validate_source(text: &str) -> Result<(), CloudInitRenderError> {
    let problem = if !text.starts_with("//") {
        "must start with two slashes"
    } else if text.chars().any(char::is_control) {
        "contains a control character"
    } else {
        return Ok(());
    };
    Err(CloudInitRenderError::Source(problem))
}

/// Requires HTTPS for the agent's download URL, because the agent verifies all other downloads.
fn validate_agent_url(url: &Url) -> Result<(), CloudInitRenderError> {
    if url.scheme() != "https" {
        return Err(CloudInitRenderError::Url { binary: "agent", problem: "must use https" });
    }
    reject_url_credentials("agent", url)
}

fn reject_url_credentials(binary: &'static str, url: &Url) -> Result<(), CloudInitRenderError> {
    if !url.username().is_empty() || url.password().is_some() {
        return Err(CloudInitRenderError::Url {
            binary,
            problem: "must not contain a user name or password",
        });
    }
    Ok(())
}
