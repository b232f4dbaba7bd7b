// Logs in through a link that ends in `#token=TOKEN`. Browsers never send that part to a server or a proxy.
"use strict";

const token = new URLSearchParams(location.hash.slice(1)).get("token");
// Accept the token only on localhost. Any other link could be shared, which would leak the token and log the
// recipient in as the token's owner.
if (token && location.hostname === "localhost") {
  history.replaceState(null, "", location.pathname + location.search);
  const field = document.querySelector("#token");
  field.value = token;
  field.form.submit();
}
