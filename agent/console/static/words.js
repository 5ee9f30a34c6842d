// Localization: loads the message catalogue, and formats texts, times and durations in the user's language.

export const LANGUAGES = { en: "English", ja: "日本語" };
export const catalogue = { language: "en", texts: null };

const textsByLanguage = {};

/** Load the catalogues of all languages, because the node that served the page may be dead when the user switches. */
export const loadLanguages = () => Promise.all(Object.keys(LANGUAGES).map(async (language) => {
  textsByLanguage[language] = await (await fetch(`words/${language}.json`)).json();
}));

export function setLanguage(language) {
  catalogue.texts = textsByLanguage[language];
  catalogue.language = language;
  document.documentElement.lang = language;
}

export function initialLanguage() {
  const stored = localStorage.getItem("language");
  const preferred = stored ? [stored] : navigator.languages.map((tag) => tag.slice(0, 2));
  return preferred.find((language) => Object.hasOwn(LANGUAGES, language)) ?? "en";
}

const formatList = (value) => {
  if (!Array.isArray(value)) return String(value);
  const [between, beforeLast] = catalogue.texts.joined;
  return value.length < 2 ? value.join("") : value.slice(0, -1).join(between) + beforeLast + value.at(-1);
};
const TIMES = { at: (at) => clock(Number(at)), until: (at) => `${day(Number(at))} ${clock(Number(at), false)}` };
const fill = (text, values = {}) => text.replace(/{(\w+)}/g, (_, name) => (TIMES[name] ?? formatList)(values[name] ?? ""));

/** Return the text `id` from the "page" section of the catalogue, with `values` filled in. */
export const t = (id, values) => fill(catalogue.texts.page[id], values);
/** Return the text of a verdict message. `section` is a section of the catalogue, such as "why". An id from a newer agent is shown as is. */
export const verdictText = (section, message) => fill(catalogue.texts[section]?.[message.id] ?? message.id, {
  ...message.values,
  ...(message.condition && { text: eventText(message.condition).text }),
  ...(message.why_phrase && { why: eventText({ phrase: message.why_phrase, text: message.values.why }).text }),
});
/** Render a phrase or one of its values. The cause of an incident carries its own translations. */
const renderPhrase = (value, name) => {
  if (Array.isArray(value)) return value.map((item) => renderPhrase(item)).join(t({ clauses: "semicolon", turns: "then" }[name] ?? "comma"));
  if (value?.id === undefined) return value.toString();
  return value[catalogue.language] ?? catalogue.texts.phrase[value.id].replace(/{(\w+)}/g, (_, key) => renderPhrase(value[key], key));
};
/** Return the text of an event and its language. Fall back to the stored English text if the event has no phrase
 * or this version's catalogue cannot render it. */
export function eventText(event) {
  try {
    if (event.phrase && catalogue.language !== "en") return { lang: catalogue.language, text: renderPhrase(event.phrase) };
  } catch (error) {
    if (!(error instanceof TypeError)) throw error; // A TypeError means that a catalogue text or a value is missing.
  }
  return { lang: "en", text: event.text };
}
/** Return the result of a command, or an error and its hint, with one statement on each line. */
export const responseText = ({ text, error, hint, phrase }) => eventText({ phrase, text: text ?? [error, hint].filter(Boolean).join("\n") }).text;
/** Return a line of a run's record with its language. It starts with a capital unless it starts with a name. */
export function sentence(line) {
  const { lang, text } = eventText(line);
  const lead = (phrase) => catalogue.texts.phrase[phrase?.id]?.replace(/^{(\w+)}.*/s, (_, key) => lead(phrase[key])) ?? "";
  return { lang, text: lang === "en" && /^[a-z]/.test(lead(line.phrase)) ? text[0].toUpperCase() + text.slice(1) : text };
}
/** Return the fact that an event of this kind reports, such as "db-02 took over groupware".
 * Return "" if the catalogue has no such text, or the event lacks one of its values. */
export function eventFact(kind, event) {
  const text = catalogue.texts.page[`event-${kind}`] ?? "";
  return [...text.matchAll(/{(\w+)}/g)].every(([, name]) => event[name]) ? fill(text, event) : "";
}

const locale = () => (catalogue.language === "ja" ? "ja-JP" : "en-GB");
export const clock = (at, seconds = true) =>
  new Date(at * 1000).toLocaleTimeString(locale(), { hour: "2-digit", minute: "2-digit", second: seconds ? "2-digit" : undefined, hour12: false });
export const day = (at) => new Date(at * 1000).toLocaleDateString(locale(), { day: "numeric", month: "short" });
/** Format a time, with its date if it is more than a day before `now`. */
export const moment = (at, now, seconds = true) => (now - at < 86400 ? clock(at, seconds) : `${day(at)} ${clock(at, false)}`);

/** Format a duration, with less precision the longer it is. */
export function duration(ms) {
  if (ms < 995) return t("ms", { n: Math.round(ms) });
  const s = Math.round(ms / 1000);
  if (ms < 9950) return t("s", { n: (ms / 1000).toFixed(1) });
  if (s < 60) return t("s", { n: s });
  if (s < 3600) return t("min", { n: Math.floor(s / 60), s: s % 60 });
  if (s < 86400) return t("h", { n: Math.floor(s / 3600), min: Math.floor((s % 3600) / 60) });
  return t("d", { n: Math.floor(s / 86400) });
}
export const bytes = (n) => (n < 2 ** 30 ? `${Math.round(n / 2 ** 20)} MiB` : `${(n / 2 ** 30).toFixed(1)} GiB`);
