//! Reads the `[archive]` section, which configures object storage for recordings.

use mtxfleet_config_reader::Secret;
use mtxfleet_config_reader::addresses::http_url;
use mtxfleet_config_reader::section::Section;
use url::Url;

/// The `[archive]` section.
#[derive(Debug, Clone)]
pub struct Archive {
    pub url: Url,
    pub region: Option<String>,
    /// The access key and secret key. `None` means that the machine's IAM role is used.
    pub keys: Option<(String, Secret)>,
}

/// Reads `[archive]`. Returns `None` if the section is absent or invalid. `has_recordings` is true
/// if `mediamtx.recording_dir` is set or this node does not record.
pub fn archive(
    section: &Section<'_>,
    may_have_role: bool,
    has_recordings: bool,
) -> Option<Archive> {
    section.about(
        "S3-compatible object storage, which lets [recordings outlive their \
         machine](../connect/recordings.md#archive-to-object-storage). Use the same values on \
         every node.",
    );

    let example = "https://s3.eu-central-1.amazonaws.com/recordings";
    let url = section
        .key(
            "url",
            "Bucket URL as `https://HOST/BUCKET` or `https://BUCKET.HOST`, optionally followed \
             by a prefix. `HTTPS_PROXY` is used if set. Ingestion nodes also need \
             `mediamtx.recording_dir`.",
        )
        .otherwise("required in this section")
        .optional(example, bucket);
    let region = section
        .key(
            "region",
            "Region for signing requests. It falls back to `us-east-1` outside AWS.",
        )
        .otherwise("the instance's region")
        .optional("eu-central-1", printable);

    let key = section
        .key(
            "access_key",
            "Access key ID. Required unless `cloud.driver` is `aws` or the pod has an AWS \
             identity.",
        )
        .otherwise("the instance's IAM role")
        .optional("AKIA...", printable);
    let secret = section
        .key("secret_key", "Secret key for `access_key`.")
        .secret("secret_key_file", "...", printable);
    if !section.is_present() || !section.is_valid() {
        return None;
    }

    if url.is_none() {
        section.absent_key(
            "url",
            &format!("is missing; set it, for example url = {example:?}"),
        );
    }
    if !has_recordings {
        section.refuse(
            "url",
            "nothing would be archived; set mediamtx.recording_dir to MediaMTX's recording \
                 directory",
        );
    }

    if key.is_some() != secret.is_some() {
        section.refuse(
            "access_key",
            "access_key and secret_key belong together; set both or neither",
        );
    } else if key.is_none() && !may_have_role {
        section.refuse(
            "access_key",
            "is missing; an IAM role can only be used with [cloud] driver = \"aws\" or in \
             Kubernetes",
        );
    }

    Some(Archive {
        url: url?,
        region,
        keys: key.zip(secret.map(Secret::new)),
    })
}

fn bucket(text: &str) -> Result<Url, String> {
    let url = http_url(text)?;
    // A host that starts with `s3` is the service endpoint, not a bucket's own host.
    let by_host = url
        .domain()
        .is_some_and(|host| host.contains('.') && !host.starts_with("s3"));
    let has_bucket = (by_host || !url.path().trim_matches('/').is_empty()) && url.query().is_none();
    let write = "use https://HOST/BUCKET or https://BUCKET.HOST";
    if has_bucket {
        Ok(url)
    } else {
        Err(format!("{text:?} does not name a bucket; {write}"))
    }
}

fn printable(text: &str) -> Result<String, String> {
    let is_good = !text.is_empty() && text.chars().all(|c| c.is_ascii_graphic());
    if is_good {
        Ok(text.to_owned())
    } else {
        Err("must consist of printable ASCII characters without spaces".to_owned())
    }
}
