// Logs in by a link that ends in `#token=TOKEN`. Browsers never send that part to a server or a proxy.
"use strict";

const token = new URLSearchParams(location.hash.slice(1)).get("token");
// Only on localhost: a link that can be passed on would spread its token, and log its reader in under another name.
if (token && location.hostname === "localhost") {
  history.replaceState(null, "", location.pathname + location.search);
  const field = document.querySelector("#token");
  field.value = token;
  field.form.submit();
}
