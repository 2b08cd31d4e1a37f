//! A minimal XML writer for the responses of the AWS model.

use std::fmt::{Display, Write as _};

#[derive(Debug, Default)]
pub(super) struct Xml(String);

impl Xml {
    /// Writes `<NAME>value</NAME>`.
    pub(super) fn field(&mut self, name: &str, value: impl Display) -> &mut Self {
        let value = value
            .to_string()
            .replace('&', "&amp;")
            .replace('<', "&lt;")
            .replace('>', "&gt;");
        _ = write!(self.0, "<{name}>{value}</{name}>");
        self
    }

    /// Writes the element only if there is a value.
    pub(super) fn maybe(&mut self, name: &str, value: Option<impl Display>) -> &mut Self {
        if let Some(value) = value {
            self.field(name, value);
        }
        self
    }

    pub(super) fn inside(&mut self, name: &str, fill: impl FnOnce(&mut Self)) -> &mut Self {
        _ = write!(self.0, "<{name}>");
        fill(self);
        _ = write!(self.0, "</{name}>");
        self
    }

    /// Writes a list of structures.
    pub(super) fn members<T>(
        &mut self,
        name: &str,
        items: impl IntoIterator<Item = T>,
        mut fill: impl FnMut(&mut Self, T),
    ) -> &mut Self {
        self.inside(name, |list| {
            for item in items {
                list.inside("member", |member| fill(member, item));
            }
        })
    }

    /// Writes a list of strings.
    pub(super) fn texts(
        &mut self,
        name: &str,
        items: impl IntoIterator<Item = impl Display>,
    ) -> &mut Self {
        self.inside(name, |list| {
            for item in items {
                list.field("member", item);
            }
        })
    }

    pub(super) fn response(namespace: &str, action: &str, result: &Self, id: &str) -> String {
        let mut all = Self::default();
        _ = write!(all.0, "<{action}Response xmlns=\"{namespace}\">");
        all.inside(&format!("{action}Result"), |out| out.0 += &result.0);
        all.inside("ResponseMetadata", |data| _ = data.field("RequestId", id));
        _ = write!(all.0, "</{action}Response>");
        all.0
    }

    pub(super) fn error(by_sender: bool, code: &str, message: &str, id: &str) -> String {
        let mut all = Self::default();
        all.inside("ErrorResponse", |response| {
            response.inside("Error", |error| {
                let kind = if by_sender { "Sender" } else { "Receiver" };
                error
                    .field("Type", kind)
                    .field("Code", code)
                    .field("Message", message);
            });
            response.field("RequestId", id);
        });
        all.0
    }
}
