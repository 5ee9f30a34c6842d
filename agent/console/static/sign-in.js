// Sign-in with the one-time URL that `kage console` prints or, if the console uses TLS, with a user name and password.
import { html, useState } from "./vendor/htm-preact-3.1.1.js";
import { t } from "./words.js";

/** Create a session and store it for this browser tab. Return null on success, or the error to show. */
async function createSession(headers, body) {
  const response = await fetch("/v1/session", { method: "POST", headers, body });
  const text = await response.text();
  if (!response.ok) return JSON.parse(text);
  sessionStorage.setItem("session", text);
  sessionStorage.removeItem("sign-out-unconfirmed");
  return null;
}

export async function loadSession() {
  const link = location.hash.match(/^#token=([\w-]+)$/)?.[1];
  if (link) {
    history.replaceState(null, "", "#/");
    await createSession({ Authorization: `Bearer ${link}` });
  }
  return JSON.parse(sessionStorage.getItem("session"));
}

/** Revoke the session on all nodes, and forget it in this tab even if the cluster does not confirm that. */
async function signOut(live) {
  const confirmed = await live.request("/v1/session/end", {}, 5000).then((response) => response.ok || response.status === 401, () => false);
  sessionStorage.removeItem("session");
  if (!confirmed) sessionStorage.setItem("sign-out-unconfirmed", "yes");
  location.reload();
}

export const SignOut = ({ live }) => html`<button type="button" class="plain" onClick=${() => signOut(live)}>${t("sign-out")}</button>`;

export function SignIn() {
  const [loginError, setLoginError] = useState(null);
  const submit = async (event) => {
    event.preventDefault();
    const { user, password } = Object.fromEntries(new FormData(event.currentTarget));
    const error = await createSession({}, JSON.stringify({ user, password })).catch(() => ({ error: t("no-answer"), hint: "" }));
    if (error) setLoginError(error);
    else location.reload();
  };
  return html`<h1 class="screen">${t("sign-in")}</h1>
    ${sessionStorage.getItem("sign-out-unconfirmed") && html`<p class="said" role="alert">${t("sign-out-unconfirmed")}</p>`}
    ${location.protocol === "https:" && html`<form class="sign-in" onSubmit=${submit}>
      <label>${t("user")}<input name="user" autocomplete="username" autocapitalize="none" required /></label>
      <label>${t("password")}<input name="password" type="password" autocomplete="current-password" required /></label>
      <button type="submit" class="btn main">${t("sign-in")}</button>
      ${loginError && html`<p class="said" role="alert" lang="en">${loginError.error}. ${loginError.hint}</p>`}</form>`}
    <p>${t("sign-in-how")}</p><p><code>kage console</code></p>`;
}
