// Lets scripts import stylesheets, which the bundler extracts into a separate file.
declare module "*.css";
