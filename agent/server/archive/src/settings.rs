//! `[archive]`: object storage, where recordings outlive their machine.

use mtxfleet_config_reader::Secret;
use mtxfleet_config_reader::addresses::http_url;
use mtxfleet_config_reader::section::Section;
use url::Url;

/// `[archive]`.
#[derive(Debug, Clone)]
pub struct Archive {
    pub url: Url,
    pub region: Option<String>,
    /// Key and secret (those of the machine's role).
    pub keys: Option<(String, Secret)>,
}

/// `None`: there is no such section, or an error was noted. `has_recordings`: `mediamtx.recording_dir` is set, or this node records nothing.
pub fn archive(section: &Section<'_>, is_aws: bool, has_recordings: bool) -> Option<Archive> {
    section.about(
        "Object storage with S3's protocol, in which [recordings outlive their \
         machine](../guide/cameras.md#recordings-that-outlive-their-machine). Alike on every node.",
    );
    let example = "https://s3.eu-central-1.amazonaws.com/recordings";
    let url = section
        .key(
            "url",
            "`https://HOST/BUCKET` or `https://BUCKET.HOST`, also with a folder behind it; reached by \
             `HTTPS_PROXY`, if set. Ingestion nodes need `mediamtx.recording_dir`, too.",
        )
        .otherwise("required in this section")
        .optional(example, bucket);
    let region = section
        .key("region", "Which requests are signed for; `us-east-1` where no cloud says it.")
        .otherwise("that of the machine")
        .optional("eu-central-1", word);
    let key = section
        .key("access_key", "Required but for driver `aws`.")
        .otherwise("those of the machine's role")
        .optional("AKIA...", word);
    let secret = section.key("secret_key", "Beside `access_key`.").secret("secret_key_file", "...", word);
    if !section.is_there() || !section.is_good() {
        return None;
    }
    if url.is_none() {
        section.absent_key("url", &format!("is missing; write for example url = {example:?}"));
    }
    if !has_recordings {
        section.refuse("url", "nothing would go there: set mediamtx.recording_dir, where MediaMTX records");
    }
    if key.is_some() != secret.is_some() {
        section.refuse("access_key", "access_key and secret_key go together; write both or none");
    } else if key.is_none() && !is_aws {
        section.refuse("access_key", "is missing: only with [cloud] driver = \"aws\" a machine has a role of its own");
    }
    Some(Archive { url: url?, region, keys: key.zip(secret.map(Secret::new)) })
}

fn bucket(text: &str) -> Result<Url, String> {
    let url = http_url(text)?;
    // Of a bucket, or of all that AWS has.
    let by_host = url.domain().is_some_and(|host| host.contains('.') && !host.starts_with("s3"));
    let has_bucket = (by_host || !url.path().trim_matches('/').is_empty()) && url.query().is_none();
    let write = "write https://HOST/BUCKET, or https://BUCKET.HOST";
    if has_bucket { Ok(url) } else { Err(format!("{text:?} names no bucket; {write}")) }
}

fn word(text: &str) -> Result<String, String> {
    let is_good = !text.is_empty() && text.chars().all(|c| c.is_ascii_graphic());
    if is_good { Ok(text.to_owned()) } else { Err("must be visible ASCII characters".to_owned()) }
}
