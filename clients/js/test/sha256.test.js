import assert from "node:assert/strict";
import { createHash, createHmac } from "node:crypto";
import test from "node:test";

import { Random } from "../conformance/random.js";
import { hmacSha256, sha256 } from "../dist/util/sha256.js";
import { SEED } from "./support/seed.js";

const hex = (bytes) => Buffer.from(bytes).toString("hex");
const ascii = (text) => new TextEncoder().encode(text);

test("SHA-256 matches the test vectors of FIPS 180-4 and RFC 6234", () => {
  const vectors = [
    ["", "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"],
    ["abc", "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"],
    [
      "abcdbcdecdefdefgefghfghighijhijkijkljklmklmnlmnomnopnopq",
      "248d6a61d20638b8e5c026930c3e6039a33ce45964ff2167f6ecedd419db06c1",
    ],
    ["a".repeat(1_000_000), "cdc76e5c9914fb9281a1c7e284d73e67f1809a48a497200e046d39ccc7112cd0"],
    [
      "0123456701234567012345670123456701234567012345670123456701234567".repeat(10),
      "594847328451bdfa85056225462cc1d867d877fb388df0ce35f25ab5562bfbb5",
    ],
  ];
  for (const [message, digest] of vectors) assert.equal(hex(sha256(ascii(message))), digest);
});

test("HMAC-SHA-256 matches the test vectors of RFC 4231", () => {
  const repeat = (byte, count) => new Uint8Array(count).fill(byte);
  const vectors = [
    [repeat(0x0b, 20), ascii("Hi There"), "b0344c61d8db38535ca8afceaf0bf12b881dc200c9833da726e9376c2e32cff7"],
    [
      ascii("Jefe"),
      ascii("what do ya want for nothing?"),
      "5bdcc146bf60754e6a042426089575c75a003f089d2739839dec58b964ec3843",
    ],
    [repeat(0xaa, 20), repeat(0xdd, 50), "773ea91e36800e46854db8ebd09181a72959098b3ef8c122d9635514ced565fe"],
    [
      Uint8Array.from({ length: 25 }, (_, i) => i + 1),
      repeat(0xcd, 50),
      "82558a389a443c0ea4cc819899f2083a85f0faa3e578f8077a2e3ff46729665b",
    ],
    [
      repeat(0xaa, 131),
      ascii("Test Using Larger Than Block-Size Key - Hash Key First"),
      "60e431591ee0b67f0d8a26aacbf5b77f8e0bc6213728c5140546040f0ee37f54",
    ],
    [
      repeat(0xaa, 131),
      ascii(
        "This is a test using a larger than block-size key and a larger than block-size data. The key needs to be hashed before being used by the HMAC algorithm.",
      ),
      "9b09ffa71b942fcb27635fbcd5b0e944bfdc63644f0713938a7f51535c3a35e2",
    ],
  ];
  for (const [key, message, mac] of vectors) assert.equal(hex(hmacSha256(key, message)), mac);
});

test("SHA-256 and HMAC match OpenSSL for every input length up to 200 bytes", () => {
  const random = new Random(SEED);
  const randomBytes = (length) => Uint8Array.from({ length }, () => random.int(0, 255));
  for (let length = 0; length <= 200; length++) {
    const message = randomBytes(length);
    assert.equal(hex(sha256(message)), createHash("sha256").update(message).digest("hex"), `seed ${SEED}`);
    const key = randomBytes(length);
    assert.equal(
      hex(hmacSha256(key, message)),
      createHmac("sha256", key).update(message).digest("hex"),
      `seed ${SEED}`,
    );
  }
});
