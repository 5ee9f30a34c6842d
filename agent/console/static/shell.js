// Builds the commands that the console shows, so that they can be pasted into a POSIX shell.

/** Quote one argument, as Python's `shlex.quote` does. */
const quote = (word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\"'\"'")}'`);

/** A template tag that quotes every substituted value: sh`kage status ${name}`. */
export const sh = (texts, ...values) => texts.reduce((command, text, index) => command + quote(String(values[index - 1])) + text);
