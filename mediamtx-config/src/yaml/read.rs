//! Parses a hand-written `mediamtx.yml` the way MediaMTX does. In particular, `yes` and `no` are
//! booleans (`internal/conf/yamlwrapper`, v1.20.1).

use std::collections::HashMap;

use granit_parser::{Event, Parser, ScalarStyle, Span};

use super::{Map, Yaml};

/// The nesting limit, which is deeper than any MediaMTX setting.
const MAX_DEPTH: usize = 16;

/// The limit on the total size of the values that YAML aliases expand to, in bytes. Nested aliases
/// grow exponentially.
const MAX_ALIASED_BYTES: usize = 16 << 20;

/// The limit on the number of values, which bounds the memory. An inventory of 20,000 cameras needs
/// less than half.
const MAX_VALUES: usize = 500_000;

/// Parses a single document that is a mapping or is empty.
///
/// # Errors
/// Returns the problem and its line number.
pub(crate) fn parse(text: &str) -> Result<Map, String> {
    let mut events = Events {
        parser: Parser::new_from_str(text),
        anchors: HashMap::new(),
        values: 0,
        bytes: 0,
        aliased_bytes: 0,
    };
    let mut whole = Map::default();
    let mut documents = 0;
    loop {
        match events.next()? {
            (Event::StreamEnd, _) => return Ok(whole),
            (Event::StreamStart | Event::DocumentStart(..) | Event::DocumentEnd, _) => {}
            (_, span) if documents > 0 => {
                return Err(at(
                    &span,
                    "a second document starts here; the file must contain only one",
                ));
            }
            (event, span) => {
                documents += 1;
                whole = match events.value(event, &span, 0)? {
                    Yaml::Map(map) => map,
                    Yaml::Null => Map::default(),
                    _ => return Err(at(&span, "expected a setting, such as \"logLevel: debug\"")),
                };
            }
        }
    }
}

fn at(span: &Span, problem: &str) -> String {
    format!("line {}: {problem}", span.start.line())
}

struct Events<'a> {
    parser: Parser<'a, granit_parser::StrInput<'a>>,
    /// The value and the size of each anchor.
    anchors: HashMap<usize, (Yaml, usize)>,
    values: usize,
    /// The approximate size of all YAML values parsed so far. `aliased_bytes` is the size of the
    /// copies that anchors and aliases have made.
    bytes: usize,
    aliased_bytes: usize,
}

impl<'a> Events<'a> {
    fn next(&mut self) -> Result<(Event<'a>, Span), String> {
        match self.parser.next() {
            Some(event) => event.map_err(|error| error.to_string()),
            None => Err("unexpected end of file".to_owned()),
        }
    }

    fn value(&mut self, event: Event<'a>, span: &Span, depth: usize) -> Result<Yaml, String> {
        self.values += 1;
        if self.values > MAX_VALUES {
            return Err(at(
                span,
                &format!("the file has more than {MAX_VALUES} values"),
            ));
        }

        let anchor = event.anchor_id();
        let before = self.bytes;
        let value = self.build(event, span, depth)?;
        self.bytes += size_of::<Yaml>()
            + if let Yaml::Text(text) | Yaml::Number(text) = &value {
                text.len()
            } else {
                0
            };
        if let Some(anchor) = anchor {
            self.aliased_bytes += self.bytes - before;
            if self.aliased_bytes > MAX_ALIASED_BYTES {
                return Err(at(span, "anchors hold too much data"));
            }
            self.anchors
                .insert(anchor, (value.clone(), self.bytes - before));
        }

        Ok(value)
    }

    fn build(&mut self, event: Event<'a>, span: &Span, depth: usize) -> Result<Yaml, String> {
        if depth > MAX_DEPTH {
            return Err(at(span, "nested too deeply"));
        }
        match event {
            Event::Scalar(text, ScalarStyle::Plain, ..) => Ok(plain(&text)),
            Event::Scalar(text, ..) => Ok(Yaml::Text(text.into_owned())),
            Event::SequenceStart(..) => {
                let mut items = Vec::new();
                loop {
                    match self.next()? {
                        (Event::SequenceEnd, _) => return Ok(Yaml::List(items)),
                        (event, span) => items.push(self.value(event, &span, depth + 1)?),
                    }
                }
            }
            Event::MappingStart(..) => {
                let mut map = Map::default();
                loop {
                    let (key, span) = match self.next()? {
                        (Event::MappingEnd, _) => return Ok(Yaml::Map(merged(map))),
                        (Event::Scalar(key, ..), span) => (key.into_owned(), span),
                        (_, span) => return Err(at(&span, "expected the name of a setting")),
                    };
                    if map.get(&key).is_some() {
                        return Err(at(&span, &format!("duplicate key {key}")));
                    }

                    let (event, span) = self.next()?;
                    let value = self.value(event, &span, depth + 1)?;
                    self.bytes += key.len();
                    map.put(&key, value);
                }
            }
            Event::Alias(anchor) if let Some((value, bytes)) = self.anchors.get(&anchor) => {
                (self.bytes, self.aliased_bytes) = (self.bytes + bytes, self.aliased_bytes + bytes);
                let is_small = self.aliased_bytes <= MAX_ALIASED_BYTES;
                is_small
                    .then(|| value.clone())
                    .ok_or_else(|| at(span, "aliases expand to too much data"))
            }
            _ => Err(at(span, "the alias does not refer to an earlier value")),
        }
    }
}

/// Resolves the merge key `<<`. The mapping's own keys take precedence, then those of earlier
/// sources.
fn merged(mut map: Map) -> Map {
    let sources = match map.get("<<").cloned() {
        Some(Yaml::List(sources)) => sources,
        Some(source) => vec![source],
        None => return map,
    };
    map.set_or_remove("<<", None);
    map.update_index();

    for source in sources {
        let Yaml::Map(source) = source else { continue };
        for (key, value) in source.entries() {
            if map.get(key).is_none() {
                map.put(key, value.clone());
            }
        }
    }
    map
}

pub(super) fn plain(text: &str) -> Yaml {
    let is_number = || {
        text.parse::<f64>().is_ok_and(f64::is_finite)
            && text.starts_with(|c: char| c.is_ascii_digit() || c == '-')
    };
    match text {
        "" | "~" | "null" | "Null" | "NULL" => Yaml::Null,
        "true" | "True" | "TRUE" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" => Yaml::Bool(true),
        "false" | "False" | "FALSE" | "no" | "No" | "NO" | "off" | "Off" | "OFF" => {
            Yaml::Bool(false)
        }
        _ if is_number() => Yaml::Number(text.to_owned()),
        _ => Yaml::Text(text.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::parse;

    fn round_trip(text: &str) -> String {
        parse(text)
            .unwrap_or_else(|error| panic!("{error}: {text}"))
            .document()
    }

    #[test]
    fn aliases_and_merge_keys_are_expanded_within_a_limit() {
        assert_eq!(
            parse("a: &x {b: 1, c: 2}\nd: {c: 3, <<: *x}\n"),
            parse("a: {b: 1, c: 2}\nd: {b: 1, c: 3}\n")
        );
        let doubling: String = (1..40)
            .map(|n| format!("k{n}: &a{n} [*a{0}, *a{0}]\n", n - 1))
            .collect();
        let error =
            parse(&format!("k0: &a0 {}\n{doubling}", "x".repeat(10_000))).expect_err("too large");
        assert!(error.contains("too much data"), "{error}");
    }

    #[test]
    fn hand_written_yaml_is_normalized() {
        let text = "# Mine.\nhls: yes\nhlsAddress: :8888\nhlsSegmentCount: 7\npathDefaults:\n  recordDeleteAfter: 30d # weeks\n  \
                    runOnReady: >\n    notify\n    $MTX_PATH\npaths:\n  all_others:\n  'a b': {source: publisher, rpiCameraEV: 0.5}\n  \
                    list: [udp, \"no\"]\n";
        let expected = concat!(
            "hls: true\nhlsAddress: \":8888\"\nhlsSegmentCount: 7\n\
             pathDefaults:\n  recordDeleteAfter: \"30d\"\n",
            "  runOnReady: \"notify $MTX_PATH\\n\"\npaths:\n  all_others: null\n",
            "  \"a b\":\n    source: \"publisher\"\n    rpiCameraEV: 0.5\n  list:\n    - \"udp\"\n    - \"no\"\n"
        );
        assert_eq!(round_trip(text), expected);
        assert_eq!(
            round_trip(expected),
            expected,
            "the output should round-trip"
        );
        assert_eq!(round_trip("# nothing yet\n"), "");
    }

    #[test]
    fn errors_include_the_line_number() {
        for (text, message) in [
            ("a: 1\na: 2\n", "line 2: duplicate key a"),
            ("a: &x [*x]\n", "line 1: the alias"),
            ("- a\n", "line 1: expected a setting"),
            ("a: 1\n---\nb: 2\n", "line 3: a second document"),
            ("a: [1\nb: 2\n", "line"),
            ("a: \"x\n", "line"),
        ] {
            let error = parse(text).expect_err(text);
            assert!(error.contains(message), "{error}");
        }
        parse(&"[".repeat(10_000)).expect_err("too deep");
    }
}
