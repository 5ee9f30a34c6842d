// The entries of `health.causes`, one for each fault. The agent determines them, and `kage status` prints the same sentences.
import { catalogue, t, verdictText } from "./words.js";

/** Return the entries, worst first. A guest receives none. */
export const causes = (status) => status.health?.causes ?? [];

const isHierarchy = (status, service) => status.hierarchies.some(({ name }) => name === service);

/** Return the entry that heads the Overview of `hierarchy`, which may be undefined.
 * A fault of the whole cluster or of a managed pool qualifies only while the hierarchy has no more urgent news, such as a move. */
export function leadingCause(status, hierarchy) {
  const isQuiet = !hierarchy || ["ok", "warning"].includes(hierarchy.verdict.tone);
  return causes(status).find(({ services }) => (services.some((service) => isHierarchy(status, service)) ? services.includes(hierarchy.name) : isQuiet));
}

/** Return the name of the hierarchy with the worst fault, or undefined. */
export const worstHierarchy = (status) => causes(status).flatMap(({ services }) => services).find((service) => isHierarchy(status, service));

/** Return a statement as a clause, without a final full stop. A frame from a newer agent is left out. */
function statementText(statement) {
  const text = verdictText(statement.section, statement);
  const clause = statement.section === "headline" ? t("is", { name: statement.values.name, what: text }) : text;
  return (statement.frame in catalogue.texts.page ? t(statement.frame, { ...statement.values, cause: clause }) : clause).replace(/[.。]+$/, "");
}

/** Return a clause with a capital, unless it starts with one of the values of `message`, such as a name. */
export function capitalize(text, message) {
  const startsWithName = Object.values(message?.values ?? {}).flat().some((name) => name && text.startsWith(name));
  return startsWithName ? text : text.charAt(0).toUpperCase() + text.slice(1);
}

/** Return what is wrong and why, without a final full stop. */
export function causeText({ effect, cause, is_proved: isProved = true }) {
  return capitalize(effect ? t(isProved ? "because" : "observed", { effect: statementText(effect), cause: statementText(cause) }) : statementText(cause), effect ?? cause);
}

/** Return the consequences of an entry as sentences. */
export const consequenceTexts = ({ consequences }) => consequences.map((statement) => t("sentence", { text: capitalize(statementText(statement), statement) }));

/** Return whether an entry accounts for the item `key` of `part`, which is "problems", "warnings" or "tags". */
export const isExplained = (status, part, key) => causes(status).some(({ explains }) => explains[part].includes(key));

/** Return the reasons of a hierarchy's verdict for which no entry accounts, such as a standby that can take over. */
export const otherReasons = (status, { name, verdict }) => verdict.why.filter((_, index) => !causes(status).some(({ explains }) => explains.reasons[name]?.includes(index)));
