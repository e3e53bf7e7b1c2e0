/** The open reservations of a customer, which support can release. */

import { encodePath, getJson, withQuery } from "../api.js";
import { confirmChange, subject } from "../change.js";
import { button, h } from "../dom.js";
import { NONE, escapeText, formatCount, safeText, timeTag } from "../format.js";
import { pagedList } from "../list.js";

/** Describes the costs that a reservation holds: `4,000 of “tokens”, 1 of “minute”`. */
export function describeReserved(reserved) {
  const costs = Object.entries(reserved).map(([limit, cost]) => `${formatCount(cost)} of “${escapeText(limit)}”`);
  return costs.join(", ") || "nothing";
}

/** Renders the list for one binding. */
export function reservationList(binding, identifier, signal) {
  const expiry = ({ expiresTime, onExpiry }) => [timeTag(expiresTime), onExpiry === "charge" && ", and is then billed"];
  return pagedList({
    signal,
    read: (cursor) => getJson(withQuery("reservations", { binding, identifier, cursor }), { signal }),
    field: "reservations",
    key: (row) => row,
    expiryTime: (row) => row.expiresTime,
    caption: "Open reservations",
    none: `This customer has no open reservations in ${binding}.`,
    columns: [
      { title: "Reservation", kind: "code", cell: ({ reservation }) => reservation },
      { title: "Type", kind: "brief", cell: ({ type }) => (type ? safeText(type) : NONE) },
      { title: "Holds", cell: ({ reserved }) => describeReserved(reserved) },
      { title: "Made", kind: "brief", cell: ({ createdTime }) => timeTag(createdTime) },
      { title: "Expires", cell: expiry },
      {
        title: "Actions",
        cell: (row) => button("Release…", () => confirmRelease(binding, row), "danger"),
      },
    ],
  });
}

function confirmRelease(binding, { reservation, reserved }) {
  confirmChange("Release this reservation?", "Release", reservation, {
    isDanger: true,
    intro: [
      subject(reservation),
      ` holds ${describeReserved(reserved)}. `,
      h("strong", {}, "If its job is still running, that job will be free."),
      " A job that is still queued will not start. This requires the scope billing.",
    ],
    async apply(send) {
      await send("DELETE", withQuery(encodePath("reservations", reservation), { binding }));
      return "The reservation was released.";
    },
  });
}
