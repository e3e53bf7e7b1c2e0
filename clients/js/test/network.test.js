/** The identifier of an address. */

import assert from "node:assert/strict";
import test from "node:test";

import { networkOf } from "tallykeep-client";

const SPELLINGS = {
  "1.2.3.4": ["1.2.3.4", "1.2.3.4:5678", "::ffff:1.2.3.4", "::FFFF:102:304", "[::ffff:1.2.3.4]:5678"],
  "2001:db8:0:0::/64": ["2001:db8::1", "2001:0DB8:0:0:a:b:c:d", "2001:db8::ffff:1.2.3.4", "[2001:db8::]:443"],
  "2001:0:0:5::/64": ["2001::5:a:b:c:d", "2001:0:0:5::"],
  "fe80:0:0:0::/64": ["fe80::1%eth0"],
  unknown: [undefined, null, "", "me", "1.2.3", "1.2.3.256", "1::2::3", "::1]/x", "1.2.3.4, 5.6.7.8"],
};

test("all addresses of a client have one identifier, however they are written", () => {
  for (const [network, addresses] of Object.entries(SPELLINGS)) {
    for (const address of addresses) assert.equal(networkOf(address), network, address);
  }
});
