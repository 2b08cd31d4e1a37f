//! Tests of parsing load traces from CSV.

use super::*;

fn parse(text: &str) -> Trace {
    Trace::from_csv(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

#[test]
fn values_are_interpolated_between_lines() {
    let trace = parse("time,readers\n0,100\n# a comment\n10,200\n20,200\n");
    assert_eq!(trace.readers.values, [100.0, 150.0, 200.0, 200.0, 200.0]);
    assert_eq!(
        (trace.start, trace.bandwidth, trace.cpu),
        (MONDAY, None, None)
    );

    let unix = parse("1767571200,1,5e6,0.5\n1767571210,2,5e6,0.7\n");
    assert_eq!((unix.start, unix.readers.values.len()), (MONDAY, 3));
    assert_eq!(unix.bandwidth.expect("there").values, [5e6; 3]);

    let ordered = parse("t,cpu,cameras\n0,1,2\n5,1,3\n");
    assert_eq!(
        (ordered.readers.values, ordered.cpu.expect("there").values),
        (vec![2.0, 3.0], vec![1.0, 1.0])
    );
}

#[test]
fn blank_value_is_unknown_until_the_next_line() {
    let trace = parse("0,,1\n10,100,\n20,,1\n30,300,1\n40,,1\n");
    let readers = trace.readers;
    assert_eq!(
        readers.values,
        [
            100.0, 100.0, 100.0, 150.0, 200.0, 250.0, 300.0, 300.0, 300.0
        ]
    );
    assert_eq!(readers.unknown, [0..2, 4..6, 8..9]);
    assert_eq!(
        trace.bandwidth.expect("there").unknown.first(),
        Some(&(2..4))
    );
    assert_eq!(parse("0,NaN\n5,1\n10,null\n").readers.unknown, [0..1, 2..3]);
}

/// Ten minutes of load, with reader counts below and above 1,000 so that only some need a thousands
/// separator.
const ROWS: [(&str, u32, &str, &str); 3] = [
    ("2026-01-05T00:00:00Z", 1_000, "4000000", "2.5"),
    ("2026-01-05T00:05:00Z", 1_250, "5000000", "3.125"),
    ("2026-01-05T00:10:00Z", 900, "3600000", "2.25"),
];

fn lines(line: impl Fn(&str, u32, &str, &str) -> String) -> String {
    ROWS.iter()
        .map(|(time, readers, bandwidth, cpu)| line(time, *readers, bandwidth, cpu) + "\n")
        .collect()
}

#[test]
fn all_export_formats_give_the_same_trace() {
    let plain =
        lines(|time, readers, bandwidth, cpu| format!("{time},{readers},{bandwidth},{cpu}"));
    let heading = "time,viewers,outbound,cpu\n";
    let expected = parse(&(heading.to_owned() + &plain));
    assert_eq!(
        (expected.start, expected.readers.values.len()),
        (MONDAY, 121)
    );
    assert_eq!(expected.readers.values[60], 1_250.0);

    let comma = |text: &str| text.replace('.', ",");
    for (what, text) in [
        ("no heading", plain.clone()),
        (
            "another order",
            "cpu,viewers,outbound,time\n".to_owned()
                + &lines(|t, r, b, c| format!("{c},{r},{b},{t}")),
        ),
        (
            "quotes",
            "\"Time\",\"Viewers\",\"Outbound\",\"CPU\"\n".to_owned()
                + &lines(|t, r, b, c| format!("\"{t}\",\"{r}\",\"{b}\",\"{c}\"")),
        ),
        (
            "thousands",
            heading.to_owned()
                + &lines(|t, r, b, c| {
                    format!(
                        "{t},\"{}\",{b},{c}",
                        if r < 1_000 {
                            r.to_string()
                        } else {
                            format!("1,{:03}", r - 1_000)
                        }
                    )
                }),
        ),
        (
            "semicolons",
            heading.replace(',', ";") + &lines(|t, r, b, c| format!("{t};{r};{b};{c}")),
        ),
        (
            "decimal commas",
            heading.replace(',', ";") + &lines(|t, r, b, c| format!("{t};{r};{b};{}", comma(c))),
        ),
        (
            "tabs",
            heading.replace(',', "\t") + &plain.replace(',', "\t"),
        ),
        (
            "a separator named",
            "sep=;\n".to_owned() + &heading.replace(',', ";") + &plain.replace(',', ";"),
        ),
        ("a mark", "\u{feff}".to_owned() + heading + &plain),
        (
            "old line ends",
            (heading.to_owned() + &plain).replace('\n', "\r"),
        ),
        ("a title", format!("Load of 2026,,,\n,,,\n{heading}{plain}")),
        ("units", format!("{heading}UTC,,bit/s,nodes\n{plain}")),
        (
            "blank rows",
            format!("{heading}\n  \n{},,,\n,,,\n", plain.replace('\n', "\n\n")),
        ),
        (
            "empty columns and remarks",
            "time,viewers,outbound,cpu,remarks,\n".to_owned()
                + &lines(|t, r, b, c| format!("{t},{r},{b},{c},busy,")),
        ),
        (
            "an offset",
            (heading.to_owned() + &plain)
                .replace("T00:", " 05:")
                .replace('Z', "+05:00"),
        ),
        (
            "no offset",
            (heading.to_owned() + &plain)
                .replace('T', " ")
                .replace('Z', ""),
        ),
        (
            "points",
            (heading.to_owned() + &plain)
                .replace("2026-01-05T", "05.01.2026 ")
                .replace('Z', ""),
        ),
        (
            "slashes, the year first",
            (heading.to_owned() + &plain)
                .replace("2026-01-05T", "2026/01/05 ")
                .replace('Z', " UTC"),
        ),
        (
            "milliseconds",
            heading.to_owned()
                + &(0..)
                    .zip(ROWS)
                    .map(|(n, (_, r, b, c))| format!("{},{r},{b},{c}\n", MONDAY.0 + n * 300_000))
                    .collect::<String>(),
        ),
    ] {
        assert_eq!(parse(&text), expected, "{what}");
        let utf16 = |bytes: fn(u16) -> [u8; 2]| {
            [0xfeff]
                .into_iter()
                .chain(text.trim_start_matches('\u{feff}').encode_utf16())
                .flat_map(bytes)
                .collect::<Vec<u8>>()
        };
        for bytes in [
            text.clone().into_bytes(),
            utf16(u16::to_le_bytes),
            utf16(u16::to_be_bytes),
        ] {
            assert_eq!(
                Trace::from_csv_file(&bytes).as_ref(),
                Ok(&expected),
                "{what}"
            );
        }
    }

    let latin = [
        b"Tageslast f\xfcr Januar\n".as_slice(),
        heading.as_bytes(),
        plain.as_bytes(),
    ]
    .concat();
    assert_eq!(
        Trace::from_csv_file(&latin),
        Ok(expected),
        "a title in Latin-1"
    );
}

#[test]
fn single_value_column_is_the_load_whatever_its_name() {
    let text =
        "\"Time\",\"sum(paths_readers)\"\n1767571200000,\"1,000\"\n1767571260000,\"1,100\"\n";
    let trace = parse(text);
    assert_eq!(
        (
            trace.start,
            trace.readers.values.len(),
            trace.readers.values[12]
        ),
        (MONDAY, 13, 1_100.0)
    );
}

#[test]
fn invalid_csv_is_rejected_with_the_line() {
    let wrong = |text| Trace::from_csv(text).expect_err(text);
    let unreadable = |line, text: &str| TraceError::NotNumbers {
        line,
        text: text.into(),
    };
    assert_eq!(wrong("0,1\nx,2"), unreadable(2, "x,2"));
    assert_eq!(wrong("x,2\n0,1\n5,1"), unreadable(1, "x,2"));
    assert_eq!(
        wrong("time,readers\n0,1\nTotal,2"),
        unreadable(3, "Total,2")
    );
    assert_eq!(wrong("0,1\n5,-2"), unreadable(2, "5,-2"));
    assert_eq!(wrong("0,1\n5,3 K"), unreadable(2, "5,3 K"));
    assert_eq!(wrong("0,1\n5,2,3"), unreadable(2, "5,2,3"));
    assert_eq!(wrong("0,1,2\n5,2"), unreadable(2, "5,2"));
    assert_eq!(wrong("0,1\n0,2"), TraceError::NotLater { line: 2 });
    assert_eq!(wrong("0,1"), TraceError::TooShort);
    assert_eq!(wrong(""), TraceError::TooShort);
    assert_eq!(wrong("0,1\n1e12,2"), TraceError::TooLong);
    assert_eq!(
        wrong("t,readers,cpu\n0,1,\n5,1,"),
        TraceError::Empty(Column::Cpu)
    );
    assert_eq!(wrong("t,cpu\n0,1\n5,1"), TraceError::NoReaders);
    assert_eq!(wrong("cpu,readers\n0,1\n5,1"), TraceError::NoTime);
    assert_eq!(
        wrong("t,readers,viewers\n"),
        TraceError::Twice(Column::Readers)
    );
    assert_eq!(
        wrong("t,readers,disk\n0,1,2\n5,1,2"),
        TraceError::UnknownColumn("disk".into())
    );
    assert_eq!(
        wrong("Time,a,b\n0,1,2\n5,1,2"),
        TraceError::UnknownColumn("a".into())
    );
}

#[test]
fn ambiguous_values_are_rejected_with_a_fix() {
    let wrong = |text| Trace::from_csv(text).expect_err(text).to_string();
    let number = wrong("time;readers\n0;1.200\n5;1.300\n");
    assert!(
        number.starts_with("line 2: ") && number.ends_with("write 1200, or 1.2000"),
        "{number}"
    );

    let day = wrong("time,readers\n01/02/2026 10:00,3\n01/02/2026 10:01,3\n");
    assert!(
        day.starts_with("line 2: the date \"01/02/2026 10:00\" is ambiguous; write the year first"),
        "{day}"
    );
    assert!(
        wrong("time,readers\n46027.4166,3\n46027.4583,3\n").contains("less than a second apart"),
        "spreadsheet day numbers"
    );
}
