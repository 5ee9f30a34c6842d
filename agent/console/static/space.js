// The free space of a hierarchy's filesystems and of the system disks, as rows of the Overview's facts.
import { html } from "./vendor/htm-preact-3.1.1.js";
import { TONE_SHAPES, shape } from "./shapes.js";
import { sh } from "./shell.js";
import { bytes, eventText, moment, t } from "./words.js";

function Filesystem({ view, now }) {
  const { path, node, free_bytes: free, used_percent: percent } = view;
  const text = view.text ? html`${shape(TONE_SHAPES.warning)} <b>${eventText(view).text}</b>`
    : t(view.hierarchy ? "space-free" : "space-free-on", { path, node, free: bytes(free), percent });
  return html`<div>${text}${!view.is_current && html` <span class="soft nb">${t("space-as-of", { time: moment(view.measured_time, now) })}</span>`}</div>`;
}

/** Return the advice for each filesystem that is low and that `isWanted` accepts. The command is left out unless the filesystem is known to be mounted, and its path is not hidden. */
export const spaceAdvice = ({ filesystems = [] }, isWanted = () => true) => filesystems.filter((view) => view.text && isWanted(view)).map(({ path, node, phrase, is_current: isCurrent }) => ({
  id: "free-space", values: { path, node }, node,
  command: isCurrent && path.startsWith("/") && (phrase?.id === "inodes-low" ? sh`du -x --inodes --max-depth=2 ${path}` : sh`du -xh --max-depth=2 ${path}`),
}));

/** Return the rows as [catalogue id, value]. Without `hierarchy`, there are only the system disks. */
export function spaceFacts({ filesystems = [], time }, hierarchy) {
  const list = (name) => {
    const views = filesystems.filter((view) => view.hierarchy === name);
    return views.length > 0 && views.map((view) => html`<${Filesystem} view=${view} now=${time} />`);
  };
  return [["fact-space", list(hierarchy?.name)], ["fact-system-disks", list("")]];
}
