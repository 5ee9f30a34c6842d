// Pending approval requests from all nodes.
import { html } from "./vendor/htm-preact-3.1.1.js";
import { Command } from "./dialog.js";
import { sh } from "./shell.js";
import { clock, t } from "./words.js";

/** Return the pending tasks, except the failover confirmation of `hierarchy`, which its advice already shows. */
export const pendingTasks = (model, hierarchy) => model.tasks.filter((task) => task.confirms !== hierarchy.name);

export const Tasks = ({ model, tasks }) => html`<ol>${tasks.map(({ number, question, default: acceptByDefault, default_time: until }) => html`<li key=${number}><span lang="en">${question}</span>${until && ` ${t(acceptByDefault ? "else-yes" : "else-no", { at: until })}`}
  <${Command} text=${sh`kage accept ${number}`} />
  ${model.canOperate && [["accept", true], ["deny", false]].map(([textId, accept]) => html`<button type="button" class="btn" key=${textId} onClick=${() => model.sendCommand(`/v1/tasks/${number}`, { accept })}>${t(textId)}<span class="vh"> ${question}</span></button> `)}</li>`)}</ol>`;
