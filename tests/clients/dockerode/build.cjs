// Builds the tar archive on standard input as CapRover does. The argument has more options, as JSON.
// The process ends only when its session is closed.

const Docker = require("dockerode");

async function build() {
  const docker = new Docker();
  const options = { t: "app", version: "2", ...JSON.parse(process.argv[2] ?? "{}") };
  const stream = await docker.buildImage(process.stdin, options);

  const messages = await new Promise((resolve, reject) => {
    docker.modem.followProgress(stream, (error, all) => (error ? reject(error) : resolve(all)));
  });
  const failure = messages.find((message) => message.error);
  if (failure) {
    throw new Error(failure.error);
  }

  console.log(messages.find((message) => message.id === "moby.image.id").aux.ID);
}

build().catch((error) => {
  console.error(error.message);
  process.exitCode = 1;
});
