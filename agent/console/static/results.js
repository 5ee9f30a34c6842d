// The result of a command in the user's language.
// The core and the recovery kits answer only in English, so the outcome of their commands is stated first, from the request.
import { catalogue, responseText, t } from "./words.js";

/** Return the name of the command that a request makes, such as "the retry of fs-data". */
function commandName(target, body) {
  const [, , kind, object = "", verb] = target.split("?")[0].split("/");
  const name = body.member ?? body.pool ?? body.tag ?? body.name ?? decodeURIComponent(object);
  const id = kind === "pools" ? (body.end ? "end-drain" : object) : kind === "config" ? kind : verb ?? kind;
  return t(`command-${id}` in catalogue.texts.page ? `command-${id}` : "command-other", { name });
}

/** Return the text of the response to a command. Outside English, a text without a translation follows the outcome as its detail. */
export function resultText(target, body, response) {
  const text = responseText(response);
  if (catalogue.language === "en" || response.phrase) return text;
  const outcome = response.accepted ? "command-accepted" : response.timed_out ? "command-unconfirmed" : "command-failed";
  return `${t(outcome, { command: commandName(target, body) })}\n${text}`;
}
