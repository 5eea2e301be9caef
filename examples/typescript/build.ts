import { work } from "./worker";

work("jobs", "builder", (job) => console.log("building", job.build));
