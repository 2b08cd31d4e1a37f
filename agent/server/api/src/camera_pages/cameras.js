// Shows the grid of cameras, or the one camera that the URL's fragment names.

import { showRecordings } from './recordings.js';

/** @typedef {{ user: string, ports: string, cameras: Record<string, boolean> }} CameraList */
/** @typedef {{ codecs: string[], width?: number, height?: number }} Format */
/** @typedef {EventTarget & { video?: HTMLVideoElement, format?: Format, close(): void }} Player */
/** @typedef {{ Hls?: { isSupported(): boolean }, mtxfleet: { play(box: Element, options: object): Player } }} Scripts */

const REFRESH_MS = 15_000;
/** A tile must stay visible for this long before it plays, so that scrolling does not open every stream. */
const SCROLL_DELAY_MS = 300;
/** Low-latency HLS keeps a request open for each stream, and a browser allows only six to one server. */
const HLS_IN_GRID = { lowLatencyMode: false, liveSyncDurationCount: 2, backBufferLength: 5 };
/** @type {Record<string, string>} */
const CODECS = { avc1: 'H.264', H264: 'H.264', hvc1: 'H.265', H265: 'H.265', av01: 'AV1', vp09: 'VP9', mp4a: 'AAC', opus: 'Opus' };

/** The page's URL without credentials, which `fetch` rejects. */
const BASE = location.origin + location.pathname;
const scripts = /** @type {Scripts} */ (/** @type {unknown} */ (window));

/** @param {string} id */
const byId = (id) => /** @type {HTMLElement} */ (document.getElementById(id));
const filter = /** @type {HTMLInputElement} */ (byId('filter'));
const selected = () => location.hash.slice(1);

/** @type {Map<string, Tile>} */
const tiles = new Map();
let ports = new URLSearchParams();

class Tile {
  element = document.createElement('div');
  box = document.createElement('div');
  status = document.createElement('p');
  isLive = false;
  isVisible = false;
  /** @type {Player | undefined} */
  player;

  /** @param {string} name */
  constructor(name) {
    this.name = name;
    this.element.className = 'tile';
    const link = Object.assign(document.createElement('a'), { href: `#${name}`, textContent: name });
    this.element.append(this.box, this.status, link);

    let timer = 0;
    this.observer = new IntersectionObserver((entries) => {
      this.isVisible = entries[entries.length - 1].isIntersecting;
      clearTimeout(timer);
      timer = setTimeout(() => this.update(), SCROLL_DELAY_MS);
    });
    this.observer.observe(this.element);
  }

  update() {
    const isShown = this.name === selected() || (this.isVisible && !this.element.hidden && !document.hidden);
    if (this.isLive && isShown) this.player ??= this.play();
    else this.stop();
  }

  /** @returns {Player} */
  play() {
    const isAlone = this.name === selected();
    const video = document.createElement('video');
    Object.assign(video, { muted: true, autoplay: true, playsInline: true, controls: isAlone });
    this.box.replaceChildren(video);
    this.status.textContent = 'Connecting …';

    const kind = ports.get('kind') ?? 'hls';
    const url = `${BASE}${this.name}/${kind === 'hls' ? 'index.m3u8' : 'whep'}${location.search}`;
    const player = kind === 'hls' && !scripts.Hls?.isSupported()
      ? playNatively(video, url)
      : scripts.mtxfleet.play(this.box, { [kind]: url, Hls: scripts.Hls, hlsConfig: isAlone ? {} : HLS_IN_GRID });

    for (const type of ['playing', 'failed']) {
      player.addEventListener(type, (event) => {
        this.status.textContent = /** @type {CustomEvent} */ (event).detail?.why ?? '';
        if (isAlone) showFormat(player);
      });
    }
    return player;
  }

  stop() {
    this.player?.close();
    this.player = undefined;
    this.box.replaceChildren();
    this.status.textContent = this.isLive ? '' : 'Offline';
  }

  remove() {
    this.isLive = false;
    this.stop();
    this.observer.disconnect();
    this.element.remove();
  }
}

/**
 * Plays HLS without hls.js, as older iPhones must, and reloads the stream when it stalls.
 * @param {HTMLVideoElement} video
 * @param {string} url
 * @returns {Player}
 */
function playNatively(video, url) {
  let shown = -1;
  const timer = setInterval(() => {
    if (video.error || (!video.paused && video.currentTime === shown)) video.src = url;
    shown = video.currentTime;
  }, 5000);
  video.src = url;

  const close = () => {
    clearInterval(timer);
    video.removeAttribute('src');
    video.load();
  };
  return Object.assign(video, { video, close });
}

/** @param {Player} [player] */
function showFormat(player) {
  const codecs = player?.format?.codecs.map((codec) => CODECS[codec.split('.')[0]] ?? codec);
  const width = player?.video?.videoWidth || player?.format?.width;
  const height = player?.video?.videoHeight || player?.format?.height;
  byId('codec').textContent = codecs?.join(', ') || '–';
  byId('resolution').textContent = width ? `${width} × ${height}` : '–';
}

/** @param {string} name */
function showUrls(name) {
  const protocols = [
    ['rtsp', 'RTSP', 'rtsp:', ''],
    ['hls', 'HLS', location.protocol, '/index.m3u8'],
    ['whep', 'WebRTC', location.protocol, '/whep'],
  ];
  byId('urls').replaceChildren();

  for (const [kind, label, scheme, suffix] of protocols.filter(([kind]) => ports.has(kind))) {
    const base = kind === ports.get('kind') ? BASE : `${scheme}//${location.hostname}:${ports.get(kind)}/`;
    const url = Object.assign(document.createElement('code'), { textContent: base + name + suffix });
    const copy = Object.assign(document.createElement('button'), { textContent: 'Copy', ariaLabel: `Copy the ${label} URL` });
    copy.onclick = () => {
      // The clipboard API is not available over plain HTTP.
      getSelection()?.selectAllChildren(url);
      if (document.execCommand('copy')) copy.textContent = 'Copied';
    };

    const value = document.createElement('dd');
    value.append(url, copy);
    byId('urls').append(Object.assign(document.createElement('dt'), { textContent: label }), value);
  }
}

function updateTiles() {
  const name = selected();
  const sought = filter.value.trim().toLowerCase();
  for (const tile of tiles.values()) {
    tile.element.hidden = name ? tile.name !== name : !tile.name.toLowerCase().includes(sought);
    tile.update();
  }

  const all = [...tiles.values()];
  const nothing = name ? 'This camera is offline, or you may not watch it.'
    : sought ? 'No camera matches the filter.' : 'No camera that you may watch is online.';
  byId('message').textContent = all.every((tile) => tile.element.hidden) ? nothing : '';
  byId('title').textContent = name ? `/ ${name}` : `${all.filter((tile) => tile.isLive).length} of ${all.length} live`;
}

function navigate() {
  const name = selected();
  document.title = name || 'Cameras';
  document.querySelector('main')?.classList.toggle('single', name !== '');
  byId('details').hidden = name === '';
  filter.hidden = name !== '';

  tiles.forEach((tile) => tile.stop());
  updateTiles();
  if (name) {
    showFormat();
    showUrls(name);
    showRecordings(byId('recordings'), `${BASE}mtxfleet/cameras`, name);
  }
}

/** @param {CameraList} list */
async function show(list) {
  const isFirst = !ports.has('kind');
  ports = new URLSearchParams(list.ports);
  byId('user').textContent = list.user;
  byId('sign-in').hidden = list.user !== '';

  if (ports.get('kind') === 'hls' && !scripts.Hls) {
    // MediaMTX serves hls.js below any path.
    const script = Object.assign(document.createElement('script'), { src: `${BASE}mtxfleet/hls.min.js` });
    await new Promise((done) => document.head.append(Object.assign(script, { onload: done, onerror: done })));
  }

  for (const tile of [...tiles.values()].filter((tile) => !Object.hasOwn(list.cameras, tile.name))) {
    tile.remove();
    tiles.delete(tile.name);
  }
  Object.keys(list.cameras).sort(new Intl.Collator('en', { numeric: true }).compare).forEach((name, index) => {
    const tile = tiles.get(name) ?? new Tile(name);
    tile.isLive = list.cameras[name];
    if (!tiles.has(name)) byId('grid').insertBefore(tile.element, byId('grid').children.item(index));
    tiles.set(name, tile);
  });

  if (isFirst) navigate();
  else updateTiles();
}

async function refresh() {
  try {
    const response = await fetch(`${BASE}mtxfleet/cameras/list${location.search}`);
    if (!response.ok) throw new Error(`HTTP ${response.status}`);
    await show(await response.json());
  } catch (error) {
    byId('message').textContent = `Cannot load the list of cameras (${/** @type {Error} */ (error).message}). Retrying.`;
  }
}

filter.addEventListener('input', updateTiles);
addEventListener('hashchange', navigate);
document.addEventListener('visibilitychange', updateTiles);
setInterval(() => document.hidden || refresh(), REFRESH_MS);
refresh();
