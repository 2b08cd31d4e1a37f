//! Parses and validates the form fields of an AWS Query request.

use std::collections::BTreeMap;

use crate::aws_cloud::refusal::{AwsError, refuse};

#[derive(Debug)]
pub(super) struct Parameters(BTreeMap<String, String>);

impl Parameters {
    /// Reads fields from both the query string and the body.
    pub(super) fn parse(query: &str, body: &[u8]) -> Self {
        let fields =
            url::form_urlencoded::parse(query.as_bytes()).chain(url::form_urlencoded::parse(body));
        Self(
            fields
                .map(|(name, value)| (name.into_owned(), value.into_owned()))
                .collect(),
        )
    }

    pub(super) fn all(self) -> BTreeMap<String, String> {
        self.0
    }

    pub(super) fn optional(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    pub(super) fn required(&self, name: &str) -> Result<&str, AwsError> {
        let Some(value) = self.optional(name).filter(|value| !value.is_empty()) else {
            let mut field = name.to_owned();
            field[..1].make_ascii_lowercase();
            return refuse(format!(
                "1 validation error detected: Value null at '{field}' failed to satisfy \
                 constraint: Member must not be null"
            ));
        };
        Ok(value)
    }

    pub(super) fn number(&self, name: &str) -> Result<Option<i64>, AwsError> {
        let Some(text) = self.optional(name) else {
            return Ok(None);
        };
        match text.parse() {
            Ok(number) => Ok(Some(number)),
            Err(_) => Err(AwsError::new(
                400,
                "MalformedInput",
                format!("{name} must be a number, but is {text}"),
            )),
        }
    }

    pub(super) fn flag(&self, name: &str) -> Result<Option<bool>, AwsError> {
        match self.optional(name) {
            None => Ok(None),
            Some("true") => Ok(Some(true)),
            Some("false") => Ok(Some(false)),
            Some(other) => Err(AwsError::new(
                400,
                "MalformedInput",
                format!("{name} must be true or false, but is {other}"),
            )),
        }
    }

    pub(super) fn required_flag(&self, name: &str) -> Result<bool, AwsError> {
        self.required(name)?;
        Ok(self.flag(name)? == Some(true))
    }

    /// Reads the list `NAME.member.1`, `NAME.member.2` and so on.
    pub(super) fn list(&self, name: &str) -> Vec<String> {
        let nth = |number: usize| self.0.get(&format!("{name}.member.{number}")).cloned();
        (1..).map_while(nth).collect()
    }

    /// Reads the list `NAME.member.1`, `NAME.member.2` and so on, as [`Self::list`] does, but
    /// rejects a list with more than `max` entries.
    pub(super) fn list_of(&self, name: &str, max: usize) -> Result<Vec<String>, AwsError> {
        let list = self.list(name);
        if list.len() > max {
            return refuse(format!(
                "1 validation error detected: Value at '{name}' failed to satisfy constraint: \
                 Member must have length less than or equal to {max}"
            ));
        }
        Ok(list)
    }

    /// Reads a list of structures, each of which must have the key `NAME.member.N.FIELD`.
    pub(super) fn structures(&self, name: &str, field: &str) -> Vec<Structure<'_>> {
        let nth = |number: usize| {
            let prefix = format!("{name}.member.{number}.");
            self.0
                .contains_key(&format!("{prefix}{field}"))
                .then_some(Structure { of: self, prefix })
        };
        (1..).map_while(nth).collect()
    }

    /// Returns the requested page of `all` and the token of the next page.
    pub(super) fn page<'a, T>(
        &self,
        all: &'a [T],
        default_size: usize,
    ) -> Result<(&'a [T], Option<String>), AwsError> {
        let size = self.number("MaxRecords")?.unwrap_or(default_size as i64);
        if !(1..=100).contains(&size) {
            return refuse(format!(
                "The number of records must be from 1 to 100, and is {size}."
            ));
        }

        let from = match self
            .optional("NextToken")
            .map(|token| token.strip_prefix("page-").map(str::parse::<usize>))
        {
            None => 0,
            Some(Some(Ok(from))) if from <= all.len() => from,
            Some(_) => {
                return Err(AwsError::new(
                    400,
                    "InvalidNextToken",
                    "The NextToken value is not valid.",
                ));
            }
        };

        let end = all.len().min(from + size as usize);
        Ok((
            &all[from..end],
            (end < all.len()).then(|| format!("page-{end}")),
        ))
    }
}

/// One entry in a list of structures.
#[derive(Debug)]
pub(super) struct Structure<'a> {
    of: &'a Parameters,
    prefix: String,
}

impl Structure<'_> {
    pub(super) fn text(&self, field: &str) -> Option<&str> {
        self.of.optional(&format!("{}{field}", self.prefix))
    }

    pub(super) fn list(&self, field: &str) -> Vec<String> {
        self.of.list(&format!("{}{field}", self.prefix))
    }
}
