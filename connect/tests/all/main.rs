mod damage;
mod proxy;
mod retries;
