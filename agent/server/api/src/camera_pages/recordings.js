// Lists a camera's recorded ranges and downloads clips, for users that have the permission.

/** @typedef {{ start: number, seconds: number }} Span */
/** @typedef {{ spans: Span[], unanswered?: { node: string }[] }} Recordings */
/** @typedef {{ start: number, end: number }} Range */

/** Spans that are closer than this are shown as one range. */
const MIN_GAP_MS = 1000;
const DEFAULT_CLIP_MS = 60_000;
const TIME = new Intl.DateTimeFormat(undefined, { dateStyle: 'medium', timeStyle: 'medium' });

let listing = new AbortController();

/**
 * @param {HTMLElement} section
 * @param {string} api
 * @param {string} name
 */
export async function showRecordings(section, api, name) {
  const status = /** @type {HTMLElement} */ (section.querySelector('p'));
  const list = /** @type {HTMLElement} */ (section.querySelector('ul'));
  const form = /** @type {HTMLFormElement} */ (section.querySelector('form'));
  section.hidden = true;
  list.replaceChildren();
  listing.abort();
  listing = new AbortController();
  const { signal } = listing;

  form.onsubmit = async (event) => {
    event.preventDefault();
    status.textContent = await download(api, name, form).catch((error) => `Cannot download the clip: ${error.message}`);
  };

  try {
    const response = await fetch(`${api}/recordings/${name}?segments=false`, { signal });
    if (response.status === 403) return;
    await check(response);
    const { spans, unanswered = [] } = /** @type {Recordings} */ (await response.json());

    for (const range of merge(spans).reverse()) {
      const button = Object.assign(document.createElement('button'), { textContent: TIME.formatRange(range.start, range.end) });
      button.onclick = () => selectEnd(form, range);
      list.appendChild(document.createElement('li')).append(button);
    }
    list.querySelector('button')?.click();

    const nodes = unanswered.map(({ node }) => node).join(', ');
    status.textContent = nodes ? `Recordings on ${nodes} cannot be listed now.` : spans.length ? '' : 'Nothing has been recorded.';
  } catch (error) {
    if (signal.aborted) return;
    status.textContent = `Cannot list the recordings: ${/** @type {Error} */ (error).message}`;
  }
  form.hidden = list.children.length === 0;
  section.hidden = false;
}

/**
 * @param {Span[]} spans The spans of all nodes, sorted by their start.
 * @returns {Range[]}
 */
function merge(spans) {
  /** @type {Range[]} */
  const ranges = [];
  for (const { start, seconds } of spans) {
    const end = start + seconds * 1000;
    const last = ranges.at(-1);
    if (last && start < last.end + MIN_GAP_MS) last.end = Math.max(last.end, end);
    else ranges.push({ start, end });
  }
  return ranges;
}

/**
 * Fills the form with the last minute of a range.
 * @param {HTMLFormElement} form
 * @param {Range} range
 */
function selectEnd(form, range) {
  const start = Math.ceil(Math.max(range.start, range.end - DEFAULT_CLIP_MS) / 1000) * 1000;
  form.start.valueAsNumber = start - new Date(start).getTimezoneOffset() * 60_000;
  form.seconds.value = Math.max(1, Math.floor((range.end - start) / 1000));
}

/**
 * @param {string} api
 * @param {string} name
 * @param {HTMLFormElement} form
 * @returns {Promise<string>} A warning if the clip is incomplete.
 */
async function download(api, name, form) {
  const href = `${api}/clip/${name}?start=${new Date(form.start.value).toISOString()}&duration=${form.seconds.value}`;

  // Read only the headers here. The browser downloads the clip itself, because it may not fit in memory.
  const response = await fetch(href);
  await check(response);
  await response.body?.cancel();
  const download = `${name}_${form.start.value}.mp4`.replace(/[/:]/g, '-');
  Object.assign(document.createElement('a'), { href, download }).click();

  const unanswered = response.headers.get('mtxfleet-unanswered');
  if (unanswered) return `The clip lacks any recordings on ${unanswered}.`;
  return response.headers.get('mtxfleet-gaps') ? 'Parts of this time were not recorded.' : '';
}

/** @param {Response} response */
async function check(response) {
  if (response.ok) return;
  const body = await response.json().catch(() => ({}));
  throw new Error(body.error ?? `HTTP ${response.status}`);
}
