/** The objects view: lists objects by binding and name, or shows the details of one object. */

import { getJson, withQuery } from "../api.js";
import { field, fill, h, searchForm, select } from "../dom.js";
import { NONE, formatBytes, formatCount, safeText, timeTag } from "../format.js";
import { pagedList } from "../list.js";
import { emptyBox, loadingBox, problemBox } from "../problem.js";
import { navigate, link } from "../router.js";
import { mountObject } from "./object.js";

export const title = "Objects";

const PAGE_OBJECTS = 100;

export function mount(container, { rest, query }, signal) {
  const [binding, by, name] = rest;
  if (name !== undefined) return mountObject(container, { binding, by, name }, signal);
  fill(container, loadingBox());
  showList(container, binding, query, signal);
}

async function showList(container, bindingName, { prefix = "" }, signal) {
  let bindings;
  try {
    ({ bindings } = await getJson("admin/bindings", { signal }));
  } catch (error) {
    if (signal.aborted) return;
    const again = () => showList(container, bindingName, { prefix }, signal);
    return fill(container, problemBox(error, again));
  }
  const binding = bindings.find((one) => one.name === bindingName) ?? bindings[0];
  if (!binding) return fill(container, emptyBox("This node's configuration has no bindings."));

  const chooser = select(
    { name: "binding", onchange: (event) => navigate(link(["objects", event.target.value])) },
    bindings.map(({ name, class: class_, objects }) => [
      name,
      `${name} (${class_}${objects === null ? "" : `, ${formatCount(objects)}`})`,
    ]),
    binding.name,
  );
  const search = ({ prefix }) => navigate(link(["objects", binding.name], { prefix }));
  const input = h("input", { name: "prefix", value: prefix, autocomplete: "off", spellcheck: "false" });
  const form = searchForm("Objects", "Show", search, field("Binding", chooser), field("Name starts with", input));
  const list = pagedList({
    signal,
    async read(cursor) {
      const path = withQuery("admin/objects", { binding: binding.name, prefix, limit: PAGE_OBJECTS, cursor });
      const found = await getJson(path, { signal });
      return { rows: found.objects, cursor: found.cursor };
    },
    none: prefix ? "No object has a name with this prefix." : "This binding has no objects yet.",
    caption: "Objects",
    key: (row) => row.id,
    kind: "compact",
    columns: [
      { title: "Name", cell: objectLink },
      { title: "Keys", kind: "number", cell: (row) => formatCount(row.keys) },
      { title: "Size", kind: "number", cell: (row) => formatBytes(row.bytes) },
      { title: "Alarm", cell: (row) => (row.alarmTime === null ? NONE : timeTag(row.alarmTime)) },
    ],
  });
  fill(container, form, list);
}

function objectLink({ binding, id, name }) {
  return h("a", { href: link(["objects", binding, "id", id]) }, name === null ? h("code", {}, id) : safeText(name));
}
