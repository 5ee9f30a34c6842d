// Texts in the reader's language, and how times and lengths are written in it.

export const LANGUAGES = { en: "English", ja: "日本語" };
export const words = { language: "en", texts: null };

export async function speak(language) {
  const response = await fetch(`words/${language}.json`);
  words.texts = await response.json();
  words.language = language;
  document.documentElement.lang = language;
}

export function firstLanguage() {
  const kept = localStorage.getItem("language");
  const wanted = kept ? [kept] : navigator.languages.map((each) => each.slice(0, 2));
  return wanted.find((each) => each in LANGUAGES) ?? "en";
}

const listed = (value) => {
  if (!Array.isArray(value)) return String(value);
  const [between, beforeLast] = words.texts.joined;
  return value.length < 2 ? value.join("") : value.slice(0, -1).join(between) + beforeLast + value.at(-1);
};
const TIMES = { at: (at) => clock(Number(at)), until: (at) => `${day(Number(at))} ${clock(Number(at), false)}` };
const fill = (text, values = {}) => text.replace(/{(\w+)}/g, (_, name) => (TIMES[name] ?? listed)(values[name] ?? ""));

/** A text of the pages. */
export const t = (id, values) => fill(words.texts.page[id], values);
/** A saying of a report: `part` is "headline", "why" or "advice"; what only a newer agent knows is shown as its id. */
export const say = (part, saying) => fill(words.texts[part][saying.id] ?? saying.id, saying.values);
const told = (fact, name) => {
  if (Array.isArray(fact)) return fact.map((each) => told(each)).join(t({ clauses: "semicolon", turns: "then" }[name] ?? "comma"));
  if (fact?.id === undefined) return fact.toString();
  return words.texts.phrase[fact.id].replace(/{(\w+)}/g, (_, each) => told(fact[each], each));
};
/** What an event says, and in which language: in English where it has no phrase, or one of another version. */
export function eventText(event) {
  try {
    if (event.phrase && words.language !== "en") return { lang: words.language, text: told(event.phrase) };
  } catch (error) {
    if (!(error instanceof TypeError)) throw error; // a text or a fact is missing
  }
  return { lang: "en", text: event.text };
}
export const happened = (kind) => words.texts.notice[kind]?.happened ?? kind;

const locale = () => (words.language === "ja" ? "ja-JP" : "en-GB");
export const clock = (at, seconds = true) =>
  new Date(at * 1000).toLocaleTimeString(locale(), { hour: "2-digit", minute: "2-digit", second: seconds ? "2-digit" : undefined, hour12: false });
export const day = (at) => new Date(at * 1000).toLocaleDateString(locale(), { day: "numeric", month: "short" });

/** A length of time, as exact as it matters. */
export function span(ms) {
  if (ms < 995) return t("ms", { n: Math.round(ms) });
  const s = Math.round(ms / 1000);
  if (ms < 9950) return t("s", { n: (ms / 1000).toFixed(1) });
  if (s < 60) return t("s", { n: s });
  if (s < 3600) return t("min", { n: Math.floor(s / 60), s: s % 60 });
  if (s < 86400) return t("h", { n: Math.floor(s / 3600), min: Math.floor((s % 3600) / 60) });
  return t("d", { n: Math.floor(s / 86400) });
}
export const bytes = (n) => (n < 2 ** 30 ? `${Math.round(n / 2 ** 20)} MiB` : `${(n / 2 ** 30).toFixed(1)} GiB`);
