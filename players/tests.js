// Tests of mtxfleet.js on pages of a made-up browser, with a clock of their own: node players/tests.js
'use strict';

const assert = require('node:assert/strict');
const { readFileSync } = require('node:fs');
const { join } = require('node:path');
const { test } = require('node:test');
const vm = require('node:vm');

const SCRIPT = readFileSync(join(__dirname, 'mtxfleet.js'), 'utf8');

/** Plays as soon as it has a picture. */
class Video {
  constructor(page) {
    Object.assign(this, { page, style: {}, readyState: 0, pictures: 0, paused: true, volume: 1, asked: [] });
  }

  cloneNode() {
    return new Video(this.page);
  }

  getVideoPlaybackQuality() {
    return { totalVideoFrames: this.page.countsNone ? 0 : this.pictures };
  }

  requestVideoFrameCallback(tell) {
    this.asked.push(tell);
  }

  get muted() {
    return this.isMuted;
  }

  set muted(muted) {
    this.isMuted = muted;
    if (!muted && this.page.refusesSound) this.paused = true;
  }

  async play() {
    this.paused = false;
  }

  pause() {
    this.paused = true;
  }

  remove() {}

  set srcObject(stream) {
    if (stream) stream.video = this;
  }

  show() {
    this.pictures += 1;
    this.readyState = 4;
    if (this.pictures === 1) this.paused = false;
    this.asked.splice(0).forEach((tell) => tell());
  }
}

/**
 * Options: `interval`, ms between two pictures of the camera; `countsNone` and `refusesSound`, as some browsers do; `webRtc`, the state
 * that its connections come to, or 'refused' (there is no WebRTC); `luck`, what all dice show.
 */
class Page {
  constructor(options) {
    Object.assign(this, { interval: 40, now: 0, sessions: [], told: [], steps: [], timers: [], luck: 0.5 }, options);
    const page = this;
    this.RTCPeerConnection = class {
      constructor() {
        page.sessions.push(this);
      }
      addTransceiver() {}
      async createOffer() {
        return { sdp: '' };
      }
      async setLocalDescription(offer) {
        this.localDescription = offer;
      }
      async setRemoteDescription() {
        this.connectionState = page.webRtc;
        this.ontrack({ track: this });
      }
      close() {
        this.connectionState = 'closed';
      }
      get video() {
        return this.connectionState === 'connected' ? this.stream.video : null;
      }
    };
    this.MediaStream = class {
      addTrack(peer) {
        peer.stream = this;
      }
    };
    this.Hls = class {
      static Events = { MANIFEST_LOADED: 'loaded', LEVEL_UPDATED: 'updated', ERROR: 'error' };
      static isSupported = () => true;
      constructor(config) {
        Object.assign(this, { config, behind: 1500 });
        page.sessions.push(this);
      }
      get playingDate() {
        return new Date(page.now - this.behind);
      }
      on(event, handler) {
        this[event] = handler;
      }
      loadSource(url) {
        this.url = url;
      }
      attachMedia(video) {
        this.video = video;
      }
      detachMedia() {
        this.video = null;
      }
      destroy() {
        this.video = null;
      }
    };
    this.document = { hidden: false };
  }

  /** Each session over WebRTC comes to another node. */
  async answer() {
    const [text, json] = [async () => '', async () => this.isLeaving];
    const location = `/whep/1?mtxfleet=dist-${this.sessions.length}`;
    const headers = { get: (name) => (name === 'Location' ? location : null) };
    return { ok: this.webRtc !== 'refused', headers, text, json };
  }

  /** What its scripts see; `more` takes precedence. */
  open(more = {}) {
    class CustomEvent extends Event {
      constructor(type, { detail }) {
        super(type);
        this.detail = detail;
      }
    }
    const { document } = this;
    const performance = { now: () => this.now };
    const setInterval = (step) => this.steps.push(step);
    const location = { href: 'https://site.example/' };
    const setTimeout = (done, ms) => this.timers.push({ done, at: this.now + ms });
    const webRtc = this.webRtc && { RTCPeerConnection: this.RTCPeerConnection, MediaStream: this.MediaStream };
    const dice = Object.create(Math, { random: { value: () => this.luck } });
    const window = { document, performance, setInterval, setTimeout, location, URL, URLSearchParams, EventTarget, CustomEvent };
    Object.assign(window, { window, fetch: () => this.answer(), Math: dice }, webRtc, more);
    vm.runInNewContext(SCRIPT, window);
    return window;
  }

  play(options, muted = true, more) {
    const template = new Video(this);
    template.isMuted = muted;
    const box = { style: {}, querySelector: () => template, prepend() {} };
    this.player = this.open(more).mtxfleet.play(box, { hls: 'https://live.example/cam1/index.m3u8', ...options });
    for (const event of ['playing', 'failed', 'muted']) this.player.addEventListener(event, () => this.told.push(event));
  }

  run(ms) {
    for (const end = this.now + ms; this.now < end; ) {
      this.now += 10;
      this.sessions.forEach((session) => (session.behind -= 10 * ((session.video?.playbackRate ?? 1) - 1)));
      if (this.now % this.interval === 0) this.sessions.forEach((session) => session.video?.show());
      if (this.now % 50 === 0) this.steps.forEach((step) => step());
    }
  }

  /** The same, with answers and timers, which WebRTC needs. */
  async live(ms) {
    for (const end = this.now + ms; this.now < end; ) {
      this.run(10);
      const due = this.timers.filter(({ at }) => at <= this.now);
      this.timers = this.timers.filter(({ at }) => at > this.now);
      due.forEach(({ done }) => done());
      await new Promise(setImmediate);
    }
  }
}

const whep = 'https://live.example/cam1/whep';

test('a slow camera is not taken for a dead one, and a dead one is noticed', () => {
  const page = new Page({ interval: 2000 });
  page.play({ Hls: page.Hls });
  page.run(60000);
  assert.deepEqual([page.sessions.length, page.told], [1, ['playing']]);
  page.sessions[0].video = null;
  page.run(20000);
  assert.deepEqual([page.sessions.length, page.told], [2, ['playing', 'playing']]);
});

test('a camera with one picture in 20 s is shown', () => {
  const page = new Page({ interval: 20000, now: 10000 });
  page.play({ Hls: page.Hls });
  page.run(90000);
  assert.deepEqual([page.sessions.length, page.told], [1, ['playing']]);
});

test('where there is no WebRTC it plays over HLS, and where there is neither it says so now and then', () => {
  const page = new Page();
  page.play({ whep, Hls: page.Hls });
  page.run(3000);
  assert.deepEqual(page.told, ['failed', 'playing']);

  const neither = new Page();
  neither.play({});
  neither.run(60000);
  assert.ok(neither.told.length > 5 && neither.told.length < 40, `${neither.told}`);
  assert.ok(!neither.told.includes('playing'));
});

test('where neither UDP nor TCP gets through for WebRTC it plays over HLS, and stays with that', async () => {
  const page = new Page({ webRtc: 'connecting' });
  page.play({ whep, Hls: page.Hls });
  await page.live(100000);
  assert.deepEqual([page.sessions.length, page.told], [2, ['failed', 'playing']]);
});

test('who watched over WebRTC does so again some time after the camera was away, and hears of no failure while it plays', async () => {
  const page = new Page({ webRtc: 'connected' });
  page.play({ whep, Hls: page.Hls });
  await page.live(2000);
  page.webRtc = 'refused';
  page.sessions[0].connectionState = 'failed';
  await page.live(100000);
  assert.deepEqual([page.player.leg.kind.name, page.told], ['HlsSession', ['playing', 'failed', 'playing']]);
  page.webRtc = 'connected';
  await page.live(80000);
  assert.deepEqual([page.player.leg.kind.name, page.told.length], ['WhepSession', 4]);
});

test('the viewers of a node that leaves go one after the other', async () => {
  const leaves = async (luck) => {
    const page = new Page({ webRtc: 'connected', luck, isLeaving: true });
    page.play({ whep });
    while (page.sessions.length < 2 && page.now < 60000) await page.live(100);
    return page.now;
  };
  const [first, last] = [await leaves(0), await leaves(0.99)];
  assert.ok(first < 3000 && last > 10000 && last < 15000, `${first} ${last}`);
});

test('a session is ended once the next one is on screen, and not in the moment of the change', async () => {
  const page = new Page();
  page.play({ Hls: page.Hls });
  await page.live(1000);
  const [first] = page.sessions;
  const lasts = [];
  page.player.addEventListener('playing', () => lasts.push(first.video !== null));
  first.error('error', { fatal: true, details: 'gone' });
  await page.live(1000);
  assert.deepEqual([lasts, first.video], [[true], null]);
});

test('the next session over HLS hurries to what the last one shows, and takes its place then', () => {
  const page = new Page();
  page.play({ Hls: page.Hls });
  page.run(1000);
  const { leg } = page.player;
  [leg.session.node, leg.isLeft] = ['dist-1', true];
  page.run(50);
  const [last, next] = page.sessions;
  next.behind = 1900;
  page.run(500);
  assert.deepEqual([page.player.leg, next.video.playbackRate], [leg, 1.5], 'it is not there yet');
  page.run(500);
  assert.notEqual(page.player.leg, leg);
  assert.ok(Math.abs(next.behind - last.behind) <= 40, `${next.behind} and ${last.behind}`);
  assert.deepEqual([next.video.playbackRate, next.config.maxLiveSyncPlaybackRate], [1, 1.5]);
});

test('low-latency HLS has a cushion, whole segments have theirs, and what the page sets stays', () => {
  const page = new Page();
  const distance = (details, hlsConfig) => {
    page.play({ Hls: page.Hls, hlsConfig });
    page.run(50);
    const hls = page.sessions.at(-1);
    hls.updated('updated', { details });
    return hls.config.liveSyncDuration;
  };
  assert.equal(distance({ partTarget: 0.2, targetduration: 2 }), 1.5);
  assert.equal(distance({ targetduration: 2 }), 6);
  assert.equal(distance({ targetduration: 2 }, { liveSyncDuration: 4 }), 4);
  assert.equal(distance({ targetduration: 2 }, { liveSyncDurationCount: 2 }), undefined);
});

test('a browser that counts no pictures plays, and one session is enough', () => {
  const page = new Page({ countsNone: true });
  page.play({ Hls: page.Hls });
  page.run(10000);
  assert.deepEqual([page.sessions.length, page.told], [1, ['playing']]);
});

test('a browser that gives no sound without a tap shows pictures without it', () => {
  const page = new Page({ refusesSound: true });
  page.play({ Hls: page.Hls }, false);
  page.run(3000);
  assert.deepEqual(page.told, ['muted', 'playing']);
  assert.deepEqual([page.player.video.paused, page.player.video.muted], [false, true]);
});

test('a <video> that fills the screen stays, with the next session in it', () => {
  const page = new Page();
  page.play({ Hls: page.Hls });
  page.run(3000);
  const { video } = page.player;
  page.document.fullscreenElement = video;
  page.sessions[0].error('error', { fatal: true, details: 'gone' });
  page.run(10000);
  assert.deepEqual([page.sessions.length, page.told], [2, ['playing', 'playing']]);
  assert.ok(page.player.video === video && page.sessions[1].video === video);
});

test("the next camera in the same box has the page's <video>, too, and so no sound", () => {
  const page = new Page();
  const own = Object.assign(new Video(page), { isMuted: true, remove: () => inBox.delete(own) });
  const inBox = new Set([own]);
  const box = { style: {}, querySelector: () => (inBox.has(own) ? own : null), prepend: (video) => inBox.add(video) };
  page.document.createElement = () => Object.assign(new Video(page), { isMuted: false });
  const { mtxfleet } = page.open({ clearInterval: () => page.steps.pop() });
  for (const camera of ['cam1', 'cam2']) {
    const player = mtxfleet.play(box, { hls: `https://live.example/${camera}/index.m3u8`, Hls: page.Hls });
    page.run(1000);
    assert.equal(player.video.muted, true, camera);
    player.close();
  }
});

test('after a sleep the next session over HLS shows what is now, and is not sent back to the last one', () => {
  const page = new Page();
  page.play({ Hls: page.Hls });
  page.run(1000);
  const [last] = page.sessions;
  // It shows what it had left.
  last.behind += 3600000;
  last.error('error', { details: 'gone', response: { code: 404 } });
  page.run(50);
  const { video } = page.sessions[1];
  video.currentTime = 12;
  page.run(500);
  assert.deepEqual([video.currentTime, page.told], [12, ['playing', 'playing']]);
});

/** Lets promises be kept. */
const settled = () => new Promise((done) => setImmediate(done));

/** WebRTC without pictures. Each answer of its server names a TURN server, with a login of its own. */
class WebRtc {
  constructor() {
    const asked = (this.asked = []);
    const peers = (this.peers = []);
    class RTCPeerConnection {
      constructor({ iceServers }) {
        peers.push(iceServers);
      }
      addTransceiver() {}
      async createOffer() {
        return { sdp: '' };
      }
      async setLocalDescription(offer) {
        Object.assign(this, { localDescription: offer, iceGatheringState: 'complete' });
        this.onicegatheringstatechange();
      }
      async setRemoteDescription() {}
      close() {}
    }
    const fetch = async (url, { method }) => {
      asked.push(`${method} ${url}`);
      const login = `username="${asked.length}"; credential="\\"x, y\\""; credential-type="password"`;
      const link = `<stun:a.example>; rel="ice-server", <turn:a.example>; rel="ice-server"; ${login}`;
      return { ok: true, headers: new Map([['Location', '/session'], ['Link', link]]), text: async () => '' };
    };
    this.seen = { MediaStream: class {}, RTCPeerConnection, fetch };
  }
}

test('a player asks once for STUN and TURN servers, and not at all if its page names some', async () => {
  const [page, { asked, peers, seen }] = [new Page(), new WebRtc()];
  page.play({ whep, hls: undefined }, true, seen);
  for (const ms of [100, 20000]) {
    page.run(ms);
    await settled();
  }
  const named_so = `${whep}?player=i.1`;
  assert.deepEqual(asked, [`OPTIONS ${named_so}`, `POST ${named_so}`, 'DELETE https://live.example/session', `POST ${whep}?player=i.2`]);
  const named = (username) => [{ urls: 'stun:a.example' }, { urls: 'turn:a.example', username, credential: '"x, y"' }];
  assert.equal(JSON.stringify(peers), JSON.stringify([named('1'), named('2')]));

  const [other, own] = [new Page(), new WebRtc()];
  other.play({ whep, hls: undefined, rtc: { iceServers: [{ urls: 'stun:own.example' }] } }, true, own.seen);
  other.run(100);
  await settled();
  assert.deepEqual([own.asked, JSON.stringify(own.peers)], [[`POST ${named_so}`], '[[{"urls":"stun:own.example"}]]']);
});

test("the page that the balancer shows at a stream's address plays it, or says why not", async () => {
  const balancer = readFileSync(join(__dirname, '../mediamtx-config/tests/golden/haproxy.cfg'), 'utf8');
  const scripts = Array.from(balancer.matchAll(/ string ".*<script>(.*)<\/script>"/g), ([, script]) => script);
  assert.equal(scripts.length, 2);
  const message = { remove() {} };
  const [origin, pathname, search] = ['https://live.example', '/cam1/', '?jwt=x&muted=0'];
  const show = async (script) => {
    const [page, { asked, seen }] = [new Page(), new WebRtc()];
    const video = new Video(page);
    const querySelector = (name) => (name === 'video' ? video : message);
    const head = { append: (script) => script.onload() };
    Object.assign(page.document, { head, body: { style: {}, querySelector, prepend() {} }, createElement: () => ({}) });
    const window = page.open({ ...seen, Hls: page.Hls, location: { origin, pathname, search, href: origin } });
    vm.runInContext(script, window);
    await settled();
    page.run(100);
    return { page, asked, window };
  };

  const { page, window } = await show(scripts[0]);
  assert.equal(page.sessions[0].url, `${origin}/cam1/index.m3u8${search}&player=i.1`);
  page.sessions[0].error('error', { details: 'gone', response: { code: 404 } });
  page.run(50);
  assert.equal(message.textContent, 'HLS playback failed: gone (HTTP 404)');
  page.run(3000);
  assert.deepEqual([message.textContent, window.player.video.muted], ['', false]);

  const { asked } = await show(scripts[1]);
  assert.equal(asked[0], `OPTIONS ${origin}/cam1/whep${search}&player=i.1`);
});
