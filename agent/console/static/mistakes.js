// Turns the failures that an agent or a guided command reports into the errors of a form.
import { catalogue, sentence } from "./words.js";

/** Return the key of the form's field that a failure names, or "". */
export const fieldKey = ({ field }) => (field ?? "").replace(/^disks\./, "disk-");

/** Return the cause of a failure and its hint as one text, with its language. */
export function failureText(failure) {
  const expected = failure.is_malformed && catalogue.texts.page[`protect-${failure.field.split(".")[0]}-invalid`];
  // An export can be wrong in more ways than one sentence covers.
  if (expected) return { lang: catalogue.language, text: failure.field === "export" ? `${expected}\n${failure.cause.text}` : expected };
  const parts = [failure.cause, failure.hint].filter(Boolean).map(sentence);
  return { lang: parts.at(-1).lang, text: parts.map(({ text }) => text).join("\n") };
}

/** Return failures in the shape that `Form` expects. One that names none of `fields` is shown below the form. */
export function toRejection(failures, fields) {
  // A failure of all disks is shown at the first.
  const keyOf = (failure) => fields.find(({ key }) => key === fieldKey(failure) || (failure.field === "disks" && key.startsWith("disk-")))?.key;
  const other = failures.find((failure) => !keyOf(failure));
  return { errors: Object.fromEntries(failures.filter(keyOf).map((failure) => [keyOf(failure), failureText(failure)])), error: other && failureText(other) };
}
