// Connection strings, and the code that uses them in each driver. It uses no DOM.

/** @typedef {{ role: string, database: string }} Login */
/** @typedef {Login & { uri: string, portable: string, host: string, port: string, search: string, parameters: [string, string][] }} Target */

/**
 * Leaves only unreserved characters, so the result also needs no escape inside any language's quotes.
 * @param {string} text
 */
const encode = (text) =>
  encodeURIComponent(text).replace(/[!'()*]/g, (it) => `%${it.charCodeAt(0).toString(16).toUpperCase()}`);

/**
 * A JSON string is also one of JavaScript, Python and Go.
 * @param {string} text
 */
const quoted = (text) => JSON.stringify(text);

/** @param {string} text */
const shellWord = (text) => `'${text.replaceAll("'", "'\\''")}'`;

/**
 * @param {string} connection an endpoint's connection string
 * @param {Login} login replaces the one in it
 * @returns {Target}
 */
export function targetOf(connection, login) {
  const [, host, port, search = ""] = /^postgresql:\/\/[^@]*@([^/]+):(\d+)\/[^?]*(\?.*)?$/.exec(connection) ?? [];
  if (!host || !port) throw new Error(`The connection string ${connection} has no host and port.`);
  const uri = `postgresql://${encode(login.role)}@${host}:${port}/${encode(login.database)}${search}`;
  const portable = uri.replace("?options=-c%20lakebed.endpoint%3D", "@");
  return { ...login, uri, portable, host, port, search, parameters: [...new URLSearchParams(search)] };
}

/** @param {string} host */
const withoutBrackets = (host) => host.replace(/^\[|\]$/g, "");

/** @param {[string, string][]} entries */
const dictionary = (entries) => `{${entries.map((entry) => entry.map(quoted).join(": ")).join(", ")}}`;

/** @type {Record<string, (target: Target) => string>} Each takes the password from PGPASSWORD. */
export const SNIPPETS = {
  "Connection string": ({ portable }) => portable,
  // psql's \c and Django's test runner replace the database name, so they need `options`.
  psql: ({ uri }) => `psql ${shellWord(uri)}`,
  ".env": ({ portable }) => `DATABASE_URL=${shellWord(portable)}`,
  // Not the URI: node-postgres does not decode reserved characters in its database name.
  "Node.js": ({ host, port, role, database, parameters }) => {
    const { options, sslmode } = Object.fromEntries(parameters);
    const settings = {
      host: withoutBrackets(host),
      port: Number(port),
      user: role,
      database,
      options,
      ssl: sslmode && true,
    };
    const lines = Object.entries(settings).map(([name, value]) =>
      value ? `  ${name}: ${JSON.stringify(value)},\n` : "",
    );
    return `import pg from "pg";\n\nconst pool = new pg.Pool({\n${lines.join("")}});`;
  },
  Python: ({ portable }) => `import psycopg\n\nconnection = psycopg.connect(${quoted(portable)})`,
  Django: ({ host, port, role, database, parameters }) => `DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "HOST": ${quoted(withoutBrackets(host))},
        "PORT": ${port},
        "USER": ${quoted(role)},
        "NAME": ${quoted(database)},
        "OPTIONS": ${dictionary(parameters)},
    }
}`,
  Java: ({ host, port, role, database, search }) => {
    const url = `jdbc:postgresql://${host}:${port}/${encode(database)}${search}`;
    return `Connection connection = DriverManager.getConnection(\n    ${quoted(url)},\n    ${quoted(role)},\n    System.getenv("PGPASSWORD"));`;
  },
  Go: ({ uri }) => `// import "github.com/jackc/pgx/v5/pgxpool"\npool, err := pgxpool.New(ctx, ${quoted(uri)})`,
};
