"""An identity provider for the access test. It serves a key set, and signs valid and malformed tokens with OpenSSL."""

import base64
import functools
import http.server
import json
import random
import subprocess
import threading
from pathlib import Path

from tests.differential import access_cases
from tests.differential.access_cases import Login

FUTURE = 4_000_000_000
CLAIM = "mediamtx_permissions"
EVERYTHING = [{"action": "read"}, {"action": "publish"}]
KEYS = {
    "RSA": ("-algorithm", "RSA"),
    "ES256": ("-algorithm", "EC", "-pkeyopt", "ec_paramgen_curve:P-256"),
    "EdDSA": ("-algorithm", "ED25519"),
}
ORDINARY_HEADERS = [
    *({"alg": "RS256", "kid": kid} for kid in ("rsa", "leading zero", "padded", "only RS256")),
    *({"alg": algorithm, "kid": "rsa"} for algorithm in ("RS384", "RS512", "PS256")),
    {"alg": "ES256", "kid": "ec"},
    {"alg": "EdDSA", "kid": "ed"},
    {"alg": "RS256"},
]
# Changes to a token that allows everything. The fleet must decide each one as MediaMTX does.
ODD_HEADERS = [
    *({"alg": "RS256", "kid": kid} for kid in (None, 7, "", "unknown", "ec", "repeated")),
    {"alg": "RS512", "kid": "only RS256"},
    {"alg": "none"},
]
ODD_PERMISSIONS = [
    {"action": "read", "paths": ["cam9"]},
    {"action": "read", "Path": "cam9"},
    {"action": "read", "path": ["cam9"]},
    {"action": "read", "path": None},
    {"action": "Read"},
    {"action": None},
    {"path": "cam9"},
    ["read"],
    "read",
    None,
]
ODD_CLAIMS = [
    *({name: value} for name in ("exp", "EXP", "Nbf") for value in (1, FUTURE)),
    *({"exp": value} for value in (0, None, str(FUTURE), "never", 2**63 - 1)),
    *({"aud": value} for value in (None, "other", ["other", "cameras"], ["cameras", 7])),
    {"iss": "other"},
    {"i\u017fs": "other"},
    {"sub": 7},
    {"jti": []},
    {"iat": "today"},
    *({CLAIM: value} for value in (None, EVERYTHING[0], json.dumps(EVERYTHING))),
    *({CLAIM: [*EVERYTHING, permission]} for permission in ODD_PERMISSIONS),
    *(
        {CLAIM: [{**each, "path": f"~{pattern}"} for each in EVERYTHING]}
        for pattern in (
            r"\Qcam\E",
            r"^[\w-/]+$",
            r"\pL",
            "(?i)CAM",
            "(?x) cam",
            ".**",
            ".{0,1001}",
            r"\<cam",
            r"\u0061",
        )
    ),
]
ODDITIES = [*((header, {}) for header in ODD_HEADERS), *((None, claims) for claims in ODD_CLAIMS)]
REGEX_PIECES = [*"cam1.^$*+?|()[]{}-,\\", "(?:", "(?i)", "[^", "{1}", "{0,2}", r"\d", r"\b", r"\Q", r"\E", "[:alpha:]"]


def encode(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


class Tokens:
    def __init__(self, rng: random.Random, directory: Path) -> None:
        self.rng, self.directory = rng, directory
        for name, options in KEYS.items():
            self.openssl("genpkey", *options, "-out", name)
        (directory / "public").mkdir()
        (directory / "public/jwks").write_text(json.dumps({"keys": self.public_keys()}))
        handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=directory / "public")
        server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler)
        threading.Thread(target=server.serve_forever, daemon=True).start()

        url = f"http://127.0.0.1:{server.server_port}/jwks"
        self.plain_settings = {
            "authMethod": "jwt",
            "authJWTJWKS": url,
            "authJWTIssuer": "id",
            "authJWTAudience": "cameras",
        }
        self.fleet_settings = [f"access.jwks={url}", "access.jwt_issuer=id", "access.jwt_audience=cameras"]
        self.admin = self.login(ORDINARY_HEADERS[0], {})

    def openssl(self, *arguments: str) -> bytes:
        return subprocess.run(
            ["openssl", *arguments], cwd=self.directory, capture_output=True, check=True, timeout=60
        ).stdout

    def public_keys(self) -> list[dict]:
        # Each public key is at the end of its DER encoding. The RSA modulus is followed by five bytes for the exponent.
        rsa_der, ec_der, ed_der = (self.openssl("pkey", "-in", name, "-pubout", "-outform", "DER") for name in KEYS)
        modulus = rsa_der[-261:-5]
        rsa = {"kty": "RSA", "n": encode(modulus), "e": "AQAB"}
        ed = {"kty": "OKP", "crv": "Ed25519", "x": encode(ed_der[-32:])}
        return [
            rsa,
            {**rsa, "kid": "rsa", "use": "sig"},
            {**rsa, "kid": "leading zero", "n": encode(b"\0" + modulus)},
            {**rsa, "kid": "padded", "n": encode(modulus) + "=="},
            {**rsa, "kid": "only RS256", "alg": "RS256"},
            {"kty": "EC", "kid": "ec", "crv": "P-256", "x": encode(b"\0" + ec_der[-64:-32]), "y": encode(ec_der[-32:])},
            {**ed, "kid": "ed"},
            {**ed, "kid": "repeated"},
            {**rsa, "kid": "repeated"},
        ]

    def sign(self, algorithm: str, text: str) -> bytes:
        (self.directory / "signed").write_text(text)
        if algorithm == "none":
            return b""
        if algorithm == "EdDSA":
            return self.openssl("pkeyutl", "-sign", "-inkey", algorithm, "-rawin", "-in", "signed")
        if algorithm == "ES256":
            # OpenSSL writes a DER sequence of two integers, but a token has them with a fixed length.
            der = self.openssl("dgst", "-sha256", "-sign", algorithm, "signed")
            return b"".join(part.rjust(32, b"\0")[-32:] for part in (der[4 : 4 + der[3]], der[6 + der[3] :]))
        pss = ("-sigopt", "rsa_padding_mode:pss", "-sigopt", "rsa_pss_saltlen:digest") if algorithm[0] == "P" else ()
        return self.openssl("dgst", f"-sha{algorithm[2:]}", *pss, "-sign", "RSA", "signed")

    def login(self, header: dict | None, changes: dict, is_ordinary: bool = True) -> Login:
        header = header or self.rng.choice(ORDINARY_HEADERS)
        claims = {"iss": "id", "aud": "cameras", CLAIM: EVERYTHING, **changes}
        text = ".".join(encode(json.dumps(part).encode()) for part in (header, claims))
        token = f"{text}.{encode(self.sign(header['alg'], text))}"
        return Login(f"{header} {changes}", self.rng.choice([None, "user"]), token, is_ordinary)

    def generate(self, number: int) -> Login:
        """The even numbers, whose requests are well-formed, try every oddity once and then random expressions."""
        if number % 2:
            return self.login(None, {CLAIM: access_cases.permissions(self.rng)})
        if number // 2 < len(ODDITIES):
            return self.login(*ODDITIES[number // 2])
        pattern = "".join(self.rng.choices(REGEX_PIECES, k=self.rng.randint(1, 5)))
        return self.login(None, {CLAIM: [{**each, "path": f"~{pattern}"} for each in EVERYTHING]}, is_ordinary=False)
