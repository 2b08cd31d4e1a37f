// Plays a stream of an mtxfleet fleet in a web page, and changes nodes without a moment that stands still.
//
//   const player = mtxfleet.play(box, { whep: 'https://live.example:9889/cam1/whep' });
//   const player = mtxfleet.play(box, { hls: 'https://live.example:9888/cam1/index.m3u8', Hls });   // hls.js of the page's own
//
// When a session's node leaves, or its pictures stop, the next session is opened in a second <video> beneath the one that
// plays, and takes its place once it shows moving pictures. With both addresses, each is tried when the other one fails, and the one
// that played first again after a minute. The balancer shows a page with it at each stream's own address, too: `mtxfleet.page`.

(() => {
  'use strict';

  const ASK_EVERY = 2000; // ms, for whether the node leaves; each viewer in a rhythm of its own
  const LEAVE_WITHIN = 10000; // ms, long before a drain cuts viewers: thousands at once would be too many for the other nodes
  const STILL = 600; // ms without a new picture, after which the next session is opened
  const SLOW = 5; // pictures of a slow camera that have to be late for that
  const NEXT_WITHIN = 25000; // ms for each of the next few: some cameras send one in 20 s
  const OPEN_WITHIN = 15000; // ms for the first picture; a node that has nobody's stream yet waits for a keyframe, or two
  const AGAIN_AFTER = 500; // ms, doubled up to the following while nothing plays
  const AGAIN_AT_MOST = 4000;
  const GATHER_WITHIN = 300; // ms for addresses of this browser; those that come later are found by the connection itself
  const RELAYED_WITHIN = 2000; // ms for those that STUN and TURN servers give
  const CONNECT_WITHIN = 4000; // ms for WebRTC to get through, once the node has answered
  const SHOWN_WITHIN = 100; // ms for the next session's pictures to be on screen
  const BESIDE = 0.04; // s between what two sessions show
  const BESIDE_WITHIN = 4000; // ms for the next one to get there
  const FAR = 1.5; // s that are too many to be caught up with
  const STALE = 20; // s that no session is behind, unless it stood still: in a sleep of its machine, say
  const CUSHION = 1.5; // s behind the camera over low-latency HLS: its own half second is used up by a moment's trouble in a network
  const BACK_AFTER = 60000; // ms, after which the kind of session that played first is tried again

  const sleep = (ms) => new Promise((done) => setTimeout(done, ms));
  const nodeIn = (address) => new URL(address).searchParams.get('mtxfleet');

  /** The lower half of the 64-bit FNV-1a hash, by which an overloaded node names the players that should move. */
  const hashOf = (name) => [...name].reduce((hash, letter) => Math.imul(hash ^ letter.charCodeAt(0), 0x1b3), 0x84222325) >>> 0;

  /** A stream's address, with who asks and for which of his sessions: the fleet counts a player once while it has two. */
  const addressed = (address, { player }) => {
    const url = new URL(address, location.href);
    url.search += `${url.search ? '&' : '?'}player=${player.name}.${(player.sessions += 1)}`;
    return url;
  };

  /** Whether the browser shows this <video> alone: by its own button, as a rule. */
  const isEnlarged = (video) =>
    video.webkitDisplayingFullscreen || [document.fullscreenElement, document.pictureInPictureElement].includes(video);

  /** By the options of a player: the STUN and TURN servers that its next session uses. */
  const announced = new WeakMap();

  /** Those that MediaMTX names in an answer: `Link: <turn:...>; rel="ice-server"; username="..."; credential="..."`. */
  const iceServersIn = ({ headers }) => {
    const link = /<([^>]*)>; rel="ice-server"(?:; username="((?:[^"\\]|\\.)*)"; credential="((?:[^"\\]|\\.)*)")?/g;
    const plain = (quoted) => quoted?.replace(/\\(.)/g, '$1');
    const server = ([, urls, username, credential]) => ({ urls, username: plain(username), credential: plain(credential) });
    return Array.from((headers.get('Link') ?? '').matchAll(link), server);
  };

  /** A session over WebRTC. `node` is known once it is open. */
  class WhepSession {
    constructor(video, options, ended) {
      this.url = addressed(options.whep, options);
      this.headers = options.headers;
      this.stream = new MediaStream();
      this.showIn(video);
      this.open(options, ended).catch(ended);
    }

    showIn(video) {
      video.srcObject = this.stream;
    }

    async open(options, ended) {
      const own = options.rtc?.iceServers;
      if (!own && !announced.has(options)) {
        const answer = fetch(this.url, { method: 'OPTIONS', headers: this.headers });
        announced.set(options, await answer.then(iceServersIn, () => []));
      }
      if (this.isClosed) return;
      const iceServers = own ?? announced.get(options);
      const peer = new RTCPeerConnection({ ...options.rtc, iceServers });
      this.peer = peer;
      peer.addTransceiver('video', { direction: 'recvonly' });
      peer.addTransceiver('audio', { direction: 'recvonly' });
      peer.ontrack = ({ track }) => this.stream.addTrack(track);
      peer.onconnectionstatechange = () => {
        if (['failed', 'closed'].includes(peer.connectionState)) ended(`The WebRTC connection ${peer.connectionState}.`);
      };
      const gathered = new Promise((done) => {
        peer.onicegatheringstatechange = () => peer.iceGatheringState === 'complete' && done();
      });
      const { sdp } = await peer.createOffer();
      // Without that, Chromium and Safari play stereo as mono.
      await peer.setLocalDescription({ type: 'offer', sdp: sdp.replace('minptime=10;useinbandfec=1', '$&;stereo=1') });
      // A node behind a relay of its own lets through only whom it was told of.
      await Promise.race([gathered, sleep(iceServers.length ? RELAYED_WITHIN : GATHER_WITHIN)]);
      const headers = { ...this.headers, 'Content-Type': 'application/sdp' };
      const answer = await fetch(this.url, { method: 'POST', headers, body: peer.localDescription.sdp });
      if (!answer.ok) throw new Error(`The server rejected the WebRTC request (HTTP ${answer.status}): ${await answer.text()}`);
      // Logins may last for a day, and the next session may be opened later.
      announced.set(options, iceServersIn(answer));
      this.address = new URL(answer.headers.get('Location'), this.url);
      this.node = nodeIn(this.address);
      if (this.isClosed) return this.close();
      const description = await answer.text();
      const sent = description.split('\nm=').filter((media) => media.includes('a=ssrc:'));
      options.player.format = { codecs: sent.flatMap((media) => /a=rtpmap:\d+ ([^/]+)/.exec(media)?.[1] ?? []) };
      await peer.setRemoteDescription({ type: 'answer', sdp: description });
      await sleep(CONNECT_WITHIN);
      if (['new', 'connecting'].includes(peer.connectionState)) ended('The WebRTC connection timed out. A firewall may be blocking its media port.');
    }

    close() {
      this.isClosed = true;
      this.peer?.close();
      if (this.address) fetch(this.address, { method: 'DELETE', headers: this.headers, keepalive: true }).catch(() => {});
    }
  }

  /** A session over HLS, by the page's hls.js. */
  class HlsSession {
    constructor(video, options, ended) {
      const { Hls, headers = {} } = options;
      if (!Hls?.isSupported()) throw new Error('Cannot play HLS: hls.js is not loaded, or this browser does not support it.');
      this.url = addressed(options.hls, options);
      const xhrSetup = (request) => Object.entries(headers).forEach(([name, value]) => request.setRequestHeader(name, value));
      this.fastest = options.hlsConfig?.maxLiveSyncPlaybackRate ?? 1.5;
      const isDistant = Object.keys(options.hlsConfig ?? {}).some((name) => /^live(Sync|Max)/.test(name));
      const distance = isDistant ? {} : { liveSyncDuration: CUSHION };
      this.hls = new Hls({ xhrSetup, ...distance, ...options.hlsConfig, maxLiveSyncPlaybackRate: 1 });
      this.hls.on(Hls.Events.MANIFEST_LOADED, (_, { networkDetails }) => (this.node = nodeIn(networkDetails.responseURL)));
      // A session lives on one node: what is refused once is refused for good, and the next one can be opened while this one's
      // pictures last.
      this.hls.on(Hls.Events.MANIFEST_LOADED, (_, { levels: [level] = [] }) => {
        options.player.format = { codecs: level?.attrs.CODECS?.split(',') ?? [], width: level?.width, height: level?.height };
      });
      this.hls.on(Hls.Events.ERROR, (_, { fatal, details, response }) => {
        if (fatal || response?.code >= 400) ended(`HLS playback failed: ${details}${response?.code ? ` (HTTP ${response.code})` : ''}`);
      });
      this.hls.on(Hls.Events.LEVEL_UPDATED, (_, { details }) => {
        if (!isDistant && !details.partTarget) this.hls.config.liveSyncDuration = details.holdBack || 3 * details.targetduration;
      });
      this.hls.loadSource(this.url.href);
      this.hls.attachMedia(video);
    }

    showIn(video) {
      this.hls.detachMedia();
      // What WebRTC left there would be shown in its place.
      video.srcObject = null;
      this.hls.attachMedia(video);
    }

    /** From then on hls.js sets the speed. */
    isOnTop() {
      this.hls.config.maxLiveSyncPlaybackRate = this.fastest;
    }

    /** When the picture that is shown was taken, in ms; NaN where the stream does not say. */
    get shows() {
      return this.hls.playingDate?.getTime() ?? NaN;
    }

    close() {
      this.hls.destroy();
    }
  }

  /** One <video> and its session. */
  class Leg {
    /** `interval`: ms between two pictures, as far as that is known. */
    constructor(template, options, kind, interval) {
      const video = template.cloneNode();
      Object.assign(video, { muted: true, autoplay: true, playsInline: true });
      video.style.gridArea = '1 / 1';
      this.take(video);
      this.kind = kind;
      this.interval = interval;
      this.pictures = 0;
      // When the last one came, or it was opened; and the same, but for times in which none can be seen.
      this.news = this.moved = performance.now();
      const ended = (why) => (this.ended ??= String(why?.message ?? why));
      try {
        this.session = new kind(video, options, ended);
      } catch (why) {
        ended(why);
        this.session = { close() {} };
      }
    }

    take(video) {
      this.video = video;
      this.told = 0;
      const tell = () => {
        if (this.video !== video) return;
        this.told += 1;
        video.requestVideoFrameCallback(tell);
      };
      video.requestVideoFrameCallback?.(tell);
    }

    /** Firefox counts no pictures of WebRTC. It tells of each, and before it did (132) had a time that goes on. */
    count() {
      const { video, told } = this;
      // With sound only there is nothing to tell of.
      const isTold = video.videoWidth !== 0 && 'requestVideoFrameCallback' in video;
      return video.getVideoPlaybackQuality().totalVideoFrames || (isTold ? told : Math.floor(25 * video.currentTime));
    }

    look(now) {
      const pictures = this.count();
      const isNew = pictures !== this.pictures;
      // A browser shows no new pictures of a page that nobody sees, and lets its timers wait.
      const isHeld = document.hidden || this.video.paused || now - this.looked > 500;
      this.looked = now;
      if (isNew && this.pictures && !isHeld) {
        const interval = (now - this.moved) / Math.max(1, pictures - this.pictures);
        // After one that was late the next may be, too.
        this.interval = Math.max(interval / 2, 0.9 * (this.interval ?? interval) + 0.1 * interval);
      }
      if (isNew) [this.pictures, this.news] = [pictures, now];
      if (isNew || isHeld) this.moved = now;
    }

    isStill(now) {
      return now - this.moved > Math.max(STILL, SLOW * (this.interval ?? 0));
    }

    plays() {
      // Held back by the browser: it goes on when it is seen, or tapped.
      const isHeldBack = this.video.paused && performance.now() - this.news > 3000;
      return this.video.readyState >= 3 && (this.pictures > 2 || document.hidden || isHeldBack);
    }

    /** Whether it shows what the other one shows. Gets there first, where both say when their pictures were taken. */
    isBeside(other, now) {
      const { video } = this;
      const ahead = (other.session.shows - this.session.shows) / 1000;
      if (Math.abs(ahead) > STALE) return true;
      this.besideBy ??= now + BESIDE_WITHIN;
      const isThere = !(Math.abs(ahead) > BESIDE) || now > this.besideBy;
      if (Math.abs(ahead) > FAR && !this.hasMoved) {
        this.hasMoved = true;
        video.currentTime += ahead;
      }
      // Nobody sees it hurry, and with low latency hls.js may leave out a second behind a place to which it was sent.
      video.playbackRate = isThere ? 1 : ahead > 0 ? 1.5 : 0.5;
      return isThere && !video.seeking;
    }

    /** Goes on in the <video> of the one before, which shows nothing for a moment. */
    replace(before) {
      const { video } = before;
      before.video = null;
      before.session.close();
      this.session.showIn(video);
      this.video.srcObject = null;
      this.video.remove();
      this.take(video);
      this.interval = 1000; // Patience until its pictures come there.
    }

    close() {
      this.session.close();
      this.video.srcObject = null;
      this.video.remove();
    }
  }

  class Player extends EventTarget {
    constructor(box, options) {
      super();
      this.box = box;
      this.options = { ...options, player: { name: Math.random().toString(36).slice(2), sessions: 0 } };
      this.template = box.querySelector('video') ?? document.createElement('video');
      this.template.remove();
      box.style.display = 'grid';
      this.kinds = [options.whep && WhepSession, options.hls && HlsSession].filter(Boolean);
      this.pause = AGAIN_AFTER;
      this.openAt = 0;
      this.timer = setInterval(() => this.step(performance.now()), 50);
      this.ask();
    }

    /** The <video> that is seen. */
    get video() {
      return this.leg?.video;
    }

    /** The node that it comes from. */
    get node() {
      return this.leg?.session.node;
    }

    get format() {
      return this.options.player.format;
    }

    close() {
      if (this.isClosed) return;
      clearInterval(this.timer);
      this.isClosed = true;
      this.leg?.close();
      this.next?.close();
      // For the next player in this box.
      this.box.prepend(this.template);
    }

    step(now) {
      const { leg, next } = this;
      leg?.look(now);
      next?.look(now);
      if (next) {
        // The balancer may hear of it a moment later than this page.
        if (leg?.isLeft && next.session.node === leg.session.node) this.drop(now);
        else if (next.plays() && (!leg || leg.isStill(now) || next.isBeside(leg, now))) this.change();
        else if (next.ended || now - next.news > (next.pictures ? NEXT_WITHIN : OPEN_WITHIN)) this.giveUp(now);
      } else if (now >= this.openAt && this.needsAnother(now)) {
        this.open();
      } else if (leg && leg.kind !== this.first && now >= this.backAt && !isEnlarged(leg.video)) {
        // It failed while the camera was away, say, and not for good.
        while (this.kinds[0] !== this.first) this.kinds.push(this.kinds.shift());
        this.open();
      }
    }

    needsAnother(now) {
      const { leg } = this;
      return !leg || leg.ended || leg.isLeft || leg.isStill(now);
    }

    open() {
      this.backAt = performance.now() + BACK_AFTER * (0.75 + Math.random() / 2);
      this.next = new Leg(this.template, this.options, this.kinds[0], this.leg?.interval);
      // Beneath the one that plays.
      this.box.prepend(this.next.video);
    }

    /** Another kind of session may get through. */
    giveUp(now) {
      if (this.needsAnother(now)) this.tell('failed', { why: this.next.ended ?? 'No video is arriving. Reconnecting.' });
      this.kinds.push(this.kinds.shift());
      this.drop(now);
    }

    drop(now) {
      this.next.close();
      this.next = null;
      this.openAt = now + this.pause * (0.5 + Math.random());
      this.pause = Math.min(2 * this.pause, AGAIN_AT_MOST);
    }

    change() {
      const { leg: before, next } = this;
      const isPaused = before?.video.paused;
      [this.leg, this.next, this.pause] = [next, null, AGAIN_AFTER];
      next.video.playbackRate = 1;
      next.session.isOnTop?.();
      this.first ??= next.kind;
      if (before && isEnlarged(before.video)) {
        // Any other <video> would be behind it.
        next.replace(before);
        if (isPaused) next.video.pause();
      } else {
        this.giveSound(next.video, before?.video ?? this.template);
        before?.video.remove();
        // What ends a session holds the page up, and with it the change.
        if (before) setTimeout(() => before.close(), SHOWN_WITHIN);
        // One that its browser holds back, out of view, begins by itself once it is seen.
        if (isPaused && !next.video.paused) next.video.pause();
      }
      this.tell('playing', { node: next.session.node });
    }

    /** The same as the other one has. A browser may stop a <video> that gets its sound from a script, and not from a tap. */
    giveSound(video, { volume, muted }) {
      const { paused } = video;
      Object.assign(video, { volume, muted });
      if (paused || !video.paused) return;
      video.muted = true;
      video.play().catch(() => {});
      this.tell('muted');
    }

    /** Asks the fleet, through the balancer, whether this session's node leaves. */
    async ask() {
      while (!this.isClosed) {
        await sleep(ASK_EVERY * (0.75 + Math.random() / 2));
        const { leg } = this;
        if (!leg?.session.node) continue;
        const ask = (path) =>
          fetch(new URL(`${path}?mtxfleet=${leg.session.node}`, leg.session.url)).then((answer) => answer.json());
        // A balancer of an earlier release answers at its root alone.
        const answer = await ask('mtxfleet/leaving').catch(() => ask('/mtxfleet/leaving')).catch(() => false);
        if (answer === true && !leg.isLeft) await sleep(LEAVE_WITHIN * Math.random());
        leg.isLeft = answer === true || (Array.isArray(answer) && answer.includes(hashOf(this.options.player.name)));
      }
    }

    tell(what, detail) {
      this.dispatchEvent(new CustomEvent(what, { detail }));
    }
  }

  const PAGE = `
    <style>
      html, body { height: 100%; margin: 0; background: #111; color: #eee; font: 16px sans-serif }
      body { display: grid; grid-template: 100% / 100% }
      video { width: 100%; height: 100% }
      video, #message, button { grid-area: 1 / 1 }
      #message { place-self: center; padding: 1em; text-align: center; text-shadow: 0 0 4px #000; pointer-events: none }
      button { place-self: start end; padding: 8px; border: 0; background: none; color: inherit; font-size: 24px; opacity: 0 }
      body:hover > button, button:focus-visible { opacity: 0.7 }
      :fullscreen > button { display: none }
    </style>
    <video controlslist="nofullscreen"></video><div id="message"></div><button title="Full screen">\u26f6</button>`;

  const load = (script) =>
    new Promise((done) => {
      document.head.append(Object.assign(document.createElement('script'), { src: script, onload: done, onerror: done }));
    });

  /** HLS by the browser itself, as on older iPhones. One that stands still begins anew by the stream's address. */
  const playAlone = (video, address, say) => {
    let shown;
    const look = () => {
      say(video.error?.message ?? '');
      if (!video.src || video.error || (!video.paused && video.currentTime === shown)) video.src = address;
      shown = video.currentTime;
    };
    setInterval(look, 4000);
    look();
  };

  /** The full screen of the whole box: a <video> that has it alone is black for a moment when the session changes. */
  const offerFullScreen = (box, button) => {
    const change = () => (document.fullscreenElement ? document.exitFullscreen() : box.requestFullscreen());
    const doubleClick = (event) => {
      // Or Firefox enlarges the <video>. The browser's controls are at the lower edge.
      event.stopPropagation();
      if (event.target !== button && event.clientY < innerHeight - 80) change();
    };
    button.addEventListener('click', change);
    box.addEventListener('dblclick', doubleClick, { capture: true });
  };

  /** What the balancer shows at a stream's address, `hls` or `whep`: in place of MediaMTX's page, and with its parameters. */
  const page = async (kind) => {
    const { body } = document;
    body.innerHTML = PAGE;
    const [video, message, button] = ['video', '#message', 'button'].map((name) => body.querySelector(name));
    const say = (text) => (message.textContent = text);
    const query = new URLSearchParams(location.search);
    const wants = (name) => !['0', 'no', 'false'].includes(query.get(name.toLowerCase())?.toLowerCase());
    for (const name of ['controls', 'muted', 'autoplay', 'playsInline']) video[name] = wants(name);
    if (video.controls && document.fullscreenEnabled) offerFullScreen(body, button);
    else button.remove();

    // Without a login that stands before the host's name: scripts may not use such addresses.
    const folder = location.origin + location.pathname;
    const address = folder + (kind === 'hls' ? 'index.m3u8' : 'whep') + location.search;
    if (kind === 'hls') {
      await load(`${folder}hls.min.js`);
      const isAlone = !window.Hls?.isSupported() && video.canPlayType('application/vnd.apple.mpegurl');
      if (isAlone) return playAlone(video, address, say);
    }
    const player = new Player(body, { [kind]: address, Hls: window.Hls });
    window.player = player; // For whoever looks into the page.
    if (!video.autoplay) player.addEventListener('playing', () => player.video.pause(), { once: true });
    let why = '';
    player.addEventListener('failed', ({ detail }) => {
      why = detail.why;
      // MediaMTX's own page knows more kinds of sound.
      if (why.includes('codecs not supported')) location.search = `page=mediamtx&${location.search.slice(1)}`;
    });
    player.addEventListener('muted', () => {
      body.addEventListener('click', () => (player.video.muted = false), { once: true });
    });
    setInterval(() => {
      if (player.leg && !player.leg.isStill(performance.now())) why = '';
      say(why);
    }, 250);
  };

  window.mtxfleet = { play: (box, options) => new Player(box, options), page };
})();
